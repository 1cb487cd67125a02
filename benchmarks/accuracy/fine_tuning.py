"""Compares LoRA fine-tuning on three unequal, elastic machines with DistributedDataParallel (DDP) at equal samples.

    python benchmarks/accuracy/fine_tuning.py            SmolLM2-135M-Instruct, about 12 minutes
    python benchmarks/accuracy/fine_tuning.py --quick    smoke test with a tiny random model

TRL's SFTTrainer trains for one epoch on windows of Python's manual. The ranks have batch sizes 8, 4 and 2, and a folder
each. The one with batch size 8 is killed with SIGKILL and started again, and later all three are, each time with the
same command. DDP trains on two ranks with batch size 7, which gives the same gradients as any other split of 14.

Steps between the last checkpoint and the loss of all ranks are undone, and do not count as trained.
"""

from __future__ import annotations

import contextlib
import json
import os
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from pydoc_data.topics import topics
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import torch
from peft import PeftModel
from safetensors.torch import load_file
from tokenizers import Tokenizer, models, pre_tokenizers, trainers
from transformers import AutoModelForCausalLM, AutoTokenizer, LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

from lasgd.network.secret import Secret
from lasgd.network.store_server import StoreServer
from lasgd.rendezvous.membership_service import MembershipService
from shared.reporting import Bar, Report, make_parser, result_path, run_card

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
BATCH_SIZES = (8, 4, 2)
STEPS, SAVE_STEPS = 120, 10
"""In steps of DDP, which take `sum(BATCH_SIZES)` samples each."""
KILL_ONE_AT, KILL_ALL_AT = 25, 75
LENGTH = 16
"""Tokens per sample."""
VALIDATION_SAMPLES = 256
LR = 1e-3
TIMEOUT_S = 1800
RANK_SCRIPT = Path(__file__).resolve().parents[1] / "shared" / "fine_tuning_rank.py"
TEXT = "\n\n".join(dict.fromkeys("\n\n".join(topics.values()).split("\n\n")))
"""Python's manual, without the paragraphs that several topics repeat."""


def save_tiny_model(folder: Path) -> str:
    """Saves a random model with a tokenizer for TEXT, and returns the folder."""
    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    tokenizer.train_from_iterator([TEXT], trainers.BpeTrainer(vocab_size=256, special_tokens=["<end>"]))
    PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token="<end>").save_pretrained(folder)
    sizes = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 2, "num_attention_heads": 2}
    LlamaForCausalLM(LlamaConfig(vocab_size=256, initializer_range=0.1, **sizes)).save_pretrained(folder)
    return str(folder)


def windows(model: str) -> list[list[int]]:
    """Returns distinct windows of LENGTH tokens, in an order that does not depend on the seed."""
    tokens = AutoTokenizer.from_pretrained(model)(" ".join(TEXT.split()), verbose=False)["input_ids"]
    distinct = dict.fromkeys(tuple(tokens[start : start + LENGTH]) for start in range(0, len(tokens) - LENGTH, LENGTH))
    return [list(window) for window in random.Random(0).sample(list(distinct), len(distinct))]


@torch.no_grad()
def validation_loss(model: str, adapter: Path | None, samples: list[list[int]]) -> float:
    """Returns the mean loss per token of the pretrained model, with the adapter if one is given."""
    network = AutoModelForCausalLM.from_pretrained(model, dtype=torch.float32)
    if adapter is not None:
        network = PeftModel.from_pretrained(network, adapter).merge_and_unload()
    batches = torch.tensor(samples).split(32)
    return sum(network(input_ids=batch, labels=batch).loss.item() * len(batch) for batch in batches) / len(samples)


class Machine:
    """A folder and the one command that is run in it."""

    def __init__(self, folder: Path, arguments: Sequence[Any], environment: dict[str, str]):
        folder.mkdir()
        self.folder, self._command = folder, [sys.executable, *map(str, arguments)]
        self._environment = os.environ | environment | {"OMP_NUM_THREADS": "1"}
        self.start()

    def start(self) -> None:
        """Runs the command."""
        with open(self.folder / "output.txt", "a") as log:
            self._process = subprocess.Popen(
                self._command, cwd=self.folder, env=self._environment, stdout=log, stderr=log
            )

    def kill(self) -> None:
        """Ends the command with SIGKILL."""
        self._process.kill()
        self._process.wait()

    def has_finished(self) -> bool:
        """Returns whether the command has ended. Raises SystemExit with its output if it has failed."""
        if code := self._process.poll():
            output = (self.folder / "output.txt").read_text()
            raise SystemExit(f"{self.folder.name} ended with {code}:\n{output[-4000:]}")
        return code == 0

    def steps(self) -> list[dict[str, Any]]:
        """Returns the records of all steps that were taken in this folder."""
        path = self.folder / "steps.jsonl"
        return [json.loads(line) for line in path.read_text().split("\n")[:-1]] if path.exists() else []

    def last_step(self) -> int:
        """Returns the global step that this machine has seen last."""
        return max((record["step"] for record in self.steps()), default=0)


def wait_until(machines: Sequence[Machine], is_reached: Callable[[], bool] = lambda: False) -> None:
    """Waits until `is_reached()` or until all machines have finished."""
    deadline_s = time.monotonic() + TIMEOUT_S
    while not (all([machine.has_finished() for machine in machines]) or is_reached()):
        if time.monotonic() > deadline_s:
            raise TimeoutError(f"the run has not got further than step {machines[0].last_step()}")
        time.sleep(0.2)


def train_with_ddp(folder: Path, seed: int) -> Path:
    """Returns the folder of the adapter that DDP has trained."""
    torchrun = ["-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]
    machine = Machine(folder / "ddp", [*torchrun, RANK_SCRIPT, folder, "ddp", sum(BATCH_SIZES) // 2, seed], {})
    wait_until([machine])
    return machine.folder / "adapter"


def train_elastically(folder: Path, seed: int) -> tuple[list[Path], dict[str, Any]]:
    """Trains through both failures. Returns the adapter folder of each machine, and what was trained."""
    secret = Secret.generate()
    with contextlib.ExitStack() as cleanup:
        lighthouse = StoreServer("127.0.0.1", 0, secret, [MembershipService(len(BATCH_SIZES))])
        cleanup.callback(lighthouse.close)
        environment = secret.environment() | {"LASGD_LIGHTHOUSE": lighthouse.address}
        machines = []
        for size in BATCH_SIZES:
            machines.append(Machine(folder / f"batch-{size}", [RANK_SCRIPT, folder, "lasgd", size, seed], environment))
            cleanup.callback(machines[-1].kill)
        first = machines[0]
        wait_until(machines, lambda: first.last_step() >= KILL_ONE_AT)
        first.kill()
        steps_before = len(first.steps())
        first.start()
        wait_until(machines, lambda: first.last_step() >= KILL_ALL_AT and len(first.steps()) > steps_before)
        for machine in machines:
            machine.kill()
        killed_s, steps_after_joining = time.time(), len(first.steps()) - steps_before
        states = folder.glob("batch-*/output/checkpoint-*/trainer_state.json")
        saved_step, saved_s = max((int(path.parent.name.split("-")[1]), path.stat().st_mtime) for path in states)
        for machine in machines:
            machine.start()
        wait_until(machines)
    steps = [[step for step in machine.steps() if not saved_s < step["time"] < killed_s] for machine in machines]
    samples = [[tuple(sample) for step in rank for sample in step["samples"]] for rank in steps]
    return [machine.folder / "adapter" for machine in machines], {
        "samples_by_machine": [len(rank) for rank in samples],
        "distinct_samples": len({sample for rank in samples for sample in rank}),
        "steps_after_joining": steps_after_joining,
        "resumed_from_step": saved_step,
    }


def main(argv: Sequence[str] | None = None) -> int:
    """Runs the benchmark and returns the exit code."""
    arguments = make_parser("fine_tuning", __doc__).parse_args(argv)
    settings = {"model": "tiny" if arguments.quick else MODEL, "batch_sizes": BATCH_SIZES, "steps": STEPS, "lr": LR}
    report = Report("fine_tuning", run_card(settings | {"tokens_per_sample": LENGTH}, [arguments.seed]))
    samples = STEPS * sum(BATCH_SIZES)
    with tempfile.TemporaryDirectory(prefix="lasgd-fine-tuning-") as name:
        folder = Path(name)
        torch.manual_seed(0)
        model = save_tiny_model(folder / "model") if arguments.quick else MODEL
        data = windows(model)
        validation, train = data[:VALIDATION_SAMPLES], data[VALIDATION_SAMPLES:][:samples]
        min_sample_s = 0.1 if arguments.quick else 0.0  # or the run would end before a machine has restarted
        job = {"model": model, "train": train, "lr": LR, "save_steps": SAVE_STEPS, "min_sample_s": min_sample_s}
        (folder / "job.json").write_text(json.dumps(job))
        adapters, figures = train_elastically(folder, arguments.seed)
        print(f"    {figures}", flush=True)
        trained = {"pretrained": None, "ddp": train_with_ddp(folder, arguments.seed), "lasgd": adapters[0]}
        loss = {how: validation_loss(model, adapter, validation) for how, adapter in trained.items()}
        first, *others = (load_file(adapter / "adapter_model.safetensors") for adapter in adapters)
    report.figures = figures | {"samples": samples, "validation_loss": loss}
    distinct, repeats = figures["distinct_samples"], sum(figures["samples_by_machine"]) - figures["distinct_samples"]
    are_equal = all(torch.equal(first[name], other[name]) for other in others for name in first)
    report.add(Bar("validation loss relative to DDP", loss["lasgd"] / loss["ddp"], at_most=1.01))
    report.add(Bar("distinct samples of the epoch", 100 * distinct / samples, at_least=99, unit=" %"))
    # Each failure may repeat what the lost ranks had trained since their last round.
    report.add(Bar("repeated samples", 100 * repeats / samples, at_most=5, unit=" %"))
    report.add(Bar("the restarted machine joins the run", figures["steps_after_joining"] > 0))
    report.add(Bar("all machines save the same adapter", are_equal))
    return report.finish(result_path("fine_tuning", arguments))


if __name__ == "__main__":
    sys.exit(main())
