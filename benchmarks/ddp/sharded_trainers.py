"""Measures the speed and the statistical efficiency of FSDP2 and DeepSpeed programs on slow links.

    python benchmarks/ddp/sharded_trainers.py [PARTS]

Each host has two ranks, and a real shaped link. The parts are:

    trainers    programs/sharded_llama.py at D = 10, with three seeds. Its steps are padded
    harder      two of its trainers at D = 100, on four hosts, and through `lasgd run` behind NAT
    trl         TRL's own script fine-tunes DistilGPT2 with FSDP2, without padding
    cost        the memory and the CPU time that averaging adds to a rank
    resume      a small network is saved, killed and resumed. Its link is loopback with a rate limit

All trainers compute the same losses as one process with the joint batch, which the bars confirm. So
that process gives the reference losses. The plain program on an unlimited link gives the reference
speed, just before the runs that are compared with it.
"""

import json
import math
import os
import re
import shutil
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from pydoc_data.topics import topics

from huggingface_hub import snapshot_download

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests" / "support"))

import function_runs
from ddp.hosts import PROGRAMS, UNLIMITED, link_for, run_on_hosts
from lasgd.lab.emulation.cluster.spec import Link
from shared.reporting import Bar, make_parser, run_card
from shared.stored_runs import Runs, StoredRuns, add_options

NAME = "ddp_sharded"
TRAINERS = ("fsdp", "zero2", "zero3", "transformers", "lightning", "trainer-fsdp", "trainer-zero2")
HARDER = {"D = 100": ("lasgd", 100, 2), "four hosts": ("lasgd", 10, 4), "NAT": ("run", 10, 2)}
"""The method, the delay in steps, and the number of hosts."""
HARDER_TRAINERS = ("fsdp", "zero3")
SEEDS = (0, 1, 2)
RATES = (6e-4, 1.25e-3, 2.5e-3, 5e-3)
STEPS = 400
TIMED_STEPS = 100
PADDING_S = 0.1
LLAMA_BYTES = 4 * 98_624

TRL_STEPS = 400
TRL_BYTES = 4 * 81_912_576
TRL = (
    "-m trl.scripts.sft --dtype float32 --bf16 false "
    "--max_length 32 --learning_rate 1e-4 --gradient_checkpointing false --eval_strategy steps "
    "--save_strategy no --output_dir out --report_to none --disable_tqdm true "
    "--dataloader_pin_memory false --per_device_eval_batch_size 8 --logging_steps 20"
)


def run(command: Sequence[object], method: str = "", link: Link = UNLIMITED, **options) -> dict:
    """Runs a command in one process, or with a method on hosts. Returns what it has printed."""
    command = [PROGRAMS / "as_on_gpus.py", *command]
    options.setdefault("layout", (2, 2))
    with tempfile.TemporaryDirectory() as folder:
        if method:
            outcome = run_on_hosts(method, command, Path(folder), link, **options)
            log = outcome.logs[0]
            record = outcome.timing()
        else:
            words = [sys.executable, *map(str, command)]
            log = subprocess.check_output(words, cwd=folder, text=True, stderr=subprocess.STDOUT)
            record = {}
    if found := re.findall(r"'eval_loss': '?([\d.]+)", log):
        record["loss"] = float(found[-1])
    for found in re.findall("RESULT (.*)", log):
        record |= json.loads(found)
    return record


def llama(trainer: str, steps: int, lr: float, seed: int = 0, padding_s: float = 0.0) -> list:
    options = f"--steps {steps} --lr {lr} --seed {seed} --padding {padding_s}"
    return [PROGRAMS / "sharded_llama.py", trainer, *options.split()]


def measure_references(stored: StoredRuns) -> float:
    """Measures the losses of one process, and returns the best learning rate."""
    sweep = {f"one process, lr {lr}": partial(run, llama("single", STEPS, lr)) for lr in RATES}
    stored.measure(sweep, keep=True)
    lr = min(RATES, key=lambda lr: stored.runs[f"one process, lr {lr}"]["loss"])
    lengths = [(steps, seed) for steps in (STEPS, STEPS // 2) for seed in SEEDS]
    for steps, seed in [*lengths, (TIMED_STEPS, 0)]:
        command = llama("single", steps, lr, seed)
        stored.measure({f"one process, {steps} steps, seed {seed}": partial(run, command)}, True)
    return lr


def measure_llama(
    stored: StoredRuns, lr: float, trainer: str, condition: str, seeds: Sequence[int]
) -> None:
    method, delay_steps, hosts = HARDER.get(condition, ("lasgd", 10, 2))
    name = f"{trainer}, {condition}"
    plain = partial(run, llama(trainer, TIMED_STEPS, lr, 0, PADDING_S), "unpatched")
    stored.measure({f"{name}, plain": partial(plain, layout=(hosts, 2))})
    link = link_for(delay_steps, stored.runs[f"{name}, plain"]["step_s"], LLAMA_BYTES, hosts)
    for seed in seeds:
        command = llama(trainer, STEPS, lr, seed, PADDING_S)
        ours = partial(run, command, method, link, layout=(hosts, 2))
        stored.measure({f"{name}, seed {seed}": ours})


def measure_trl(stored: StoredRuns, folder: Path) -> None:
    paragraphs = re.split(r"\n\n+", "\n\n".join(topics.values()))
    texts = [" ".join(each.split()) for each in dict.fromkeys(paragraphs) if len(each) > 200]
    splits = {"test": texts[::10], "train": [text for i, text in enumerate(texts) if i % 10]}
    for split, own in splits.items():
        lines = [json.dumps({"text": text}) for text in own]
        (folder / f"{split}.jsonl").write_text("\n".join(lines))
    (folder / "fsdp.json").write_text('{"version": 2}')
    # Like a GPU's allocator, the C library then keeps freed memory, which saves page faults.
    os.environ.update(MALLOC_MMAP_MAX_="0", MALLOC_TRIM_THRESHOLD_=str(2**34))
    # The hosts have no access to the hub.
    patterns = ["*.json", "*.txt", "model.safetensors"]
    model = snapshot_download("distilbert/distilgpt2", allow_patterns=patterns)

    def trl(steps: int, method: str = "", link: Link = UNLIMITED, mode: str = "auto") -> dict:
        words = [*TRL.split(), "--model_name_or_path", model, "--dataset_name", folder]
        words += ["--max_steps", steps]
        words += ["--eval_steps", steps, "--per_device_train_batch_size", 1 if method else 4]
        if steps < TRL_STEPS // 2:  # the run only gives a speed
            words += ["--eval_strategy", "no"]
        if not method:
            return run(words)
        words += ["--fsdp", "--fsdp_config", folder / "fsdp.json"]
        record = run(words, method, link, variables={"LASGD_DDP": mode, "HF_HUB_OFFLINE": "1"})
        return record | {"step_s": record["training_s"] / record["steps"]}

    stored.measure({"trl, plain": partial(trl, 12, "unpatched")})
    link = link_for(10, stored.runs["trl, plain"]["step_s"], TRL_BYTES)
    stored.measure(
        {
            "trl, lasgd": partial(trl, TRL_STEPS, "lasgd", link),
            "trl, hybrid sharding": partial(trl, 2, "lasgd", link, "exact"),
            "trl, one process": partial(trl, TRL_STEPS),
            "trl, one process, half": partial(trl, TRL_STEPS // 2),
        }
    )


def measure_cost(ranks: int) -> dict:
    command = [PROGRAMS / "sharded_cost.py"]
    # Equal rounds for any number of ranks.
    variables = {"LASGD_DDP": "averaging", "LASGD_WIRE": "int8", "MALLOC_MMAP_THRESHOLD_": "65536"}
    return run(command, "lasgd", layout=(2, ranks), variables=variables)


def measure_resumed(kind: str) -> dict:
    programs = Path(function_runs.__file__).with_name("sharded_programs.py")

    def train(folder: str, **variables: str) -> function_runs.Rank:
        variables |= {"STAGE": "3", "STEPS": str(STEPS)}
        place = Path(folder), function_runs.SLOW, (0, 0, 1, 1)
        return function_runs.run_program(programs, f"{kind}_checkpoint", *place, **variables)[0]

    record: dict = {"uninterrupted": []}
    for name, saved in (("shared folder", "saved0"), ("own folders", "saved{machine}")):
        with tempfile.TemporaryDirectory() as folder:
            train(folder, FOLDER=saved)
            shutil.copytree(Path(folder, "saved0"), Path(folder, "saved1"), dirs_exist_ok=True)
            record[name] = train(folder, FOLDER=saved).result["loss"]
    for seed in SEEDS:
        with tempfile.TemporaryDirectory() as folder:
            first = train(folder, FOLDER="none", IS_UNINTERRUPTED="1", SEED=str(seed))
            record["uninterrupted"].append(first.result["loss"])
    return record


def efficiency(loss: float, full: float, half: float) -> float:
    """Returns the share of its steps with which the plain program would reach `loss`."""
    return 2 ** (math.log(full / loss) / math.log(half / full))


def llama_bars(runs: Runs, name: str, min_efficiency: float) -> Iterator[Bar]:
    seeds = [seed for seed in SEEDS if f"{name}, seed {seed}" in runs]
    if not seeds:
        return
    plain = runs[f"{name}, plain"]
    shares = []
    speeds = []
    for seed in seeds:
        own = runs[f"{name}, seed {seed}"]
        references = [runs[f"one process, {n} steps, seed {seed}"] for n in (STEPS, STEPS // 2)]
        shares.append(efficiency(own["loss"], *(each["loss"] for each in references)))
        speeds.append(plain["step_s"] / own["step_s"])
    for what, values, bar in (("efficiency", shares, min_efficiency), ("speed", speeds, 0.85)):
        span = min(values), max(values)
        yield Bar(f"{name}: {what}", statistics.fmean(values), at_least=bar, value_range=span)
    error = abs(plain["loss"] / runs[f"one process, {TIMED_STEPS} steps, seed 0"]["loss"] - 1)
    yield Bar(f"{name}: the plain program has the loss of one process", error < 1e-3)


def bars(runs: Runs) -> Iterator[Bar]:
    for trainer in TRAINERS:
        yield from llama_bars(runs, f"{trainer}, D = 10", 0.85)
    for condition in HARDER:
        for trainer in HARDER_TRAINERS:
            yield from llama_bars(runs, f"{trainer}, {condition}", 0.7)
    if "trl, one process, half" in runs:
        names = ("lasgd", "one process", "one process, half")
        losses = [runs[f"trl, {name}"]["loss"] for name in names]
        yield Bar("trl: efficiency", efficiency(*losses), at_least=0.85)
    for kind in ("fsdp", "zero"):
        if record := runs.get(f"resume, {kind}"):
            for name in ("shared folder", "own folders"):
                share = record[name] / max(record["uninterrupted"])
                yield Bar(f"{kind}, {name}: resumed loss / the worst seed's", share, at_most=1)
    for ranks in (2, 4):
        if (own := runs.get(f"cost, {ranks} ranks")) is not None:
            for key, what in (("extra_bytes", "memory"), ("cycle_cpu_s", "CPU time")):
                share = own[key] / runs[f"cost, {ranks // 2} ranks"][key]
                yield Bar(
                    f"{what} of a rank with {ranks} instead of {ranks // 2}", share, None, 0.6
                )


def main() -> int:
    parser = make_parser(NAME, __doc__)
    add_options(parser)
    parser.add_argument("parts", nargs="*", default=["trainers", "harder", "cost", "resume", "trl"])
    parser.add_argument("--trainers", nargs="+", default=TRAINERS, choices=TRAINERS)
    parser.add_argument("--seeds", nargs="+", type=int, default=SEEDS, choices=SEEDS)
    arguments = parser.parse_args()
    os.environ.pop("OMP_NUM_THREADS", None)  # one process may use all cores
    stored = StoredRuns(NAME, arguments, run_card({"steps": STEPS}, list(SEEDS)), bars)
    if arguments.quick:
        stored.measure({"quick": partial(run, llama("fsdp", 10, RATES[1]), "lasgd")})
        return stored.finish()
    for trainer in arguments.trainers if "trainers" in arguments.parts else ():
        measure_llama(stored, measure_references(stored), trainer, "D = 10", arguments.seeds)
    for condition in HARDER if "harder" in arguments.parts else ():
        for trainer in HARDER_TRAINERS:
            # Four hosts end close to the bar, where one seed cannot tell.
            seeds = arguments.seeds if condition == "four hosts" else SEEDS[:1]
            measure_llama(stored, measure_references(stored), trainer, condition, seeds)
    if "cost" in arguments.parts:
        stored.measure({f"cost, {n} ranks": partial(measure_cost, n) for n in (1, 2, 4)})
    for kind in ("fsdp", "zero") if "resume" in arguments.parts else ():
        stored.measure({f"resume, {kind}": partial(measure_resumed, kind)})
    if "trl" in arguments.parts:
        with tempfile.TemporaryDirectory() as folder:
            measure_trl(stored, Path(folder))
    return stored.finish()


if __name__ == "__main__":
    sys.exit(main())
