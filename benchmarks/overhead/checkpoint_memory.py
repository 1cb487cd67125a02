"""The peak memory of an elastic run with `run=`, in copies of the parameters of distilgpt2.

Two real ranks fine-tune the whole model with AdamW. They save checkpoints, are killed, resume on
separate disks of which one is empty, and finish. The baseline is the same loop without lasgd, which
saves nothing. The peak is the largest resident set size of a process, so it does not include the
page cache. The defaults use Gloo here, and the compressed formats use ZeroMQ, as they would between
sites.
"""

from __future__ import annotations

import resource
import shutil
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests" / "support"))

from rank_processes import fork_server, launch
from shared.reporting import Bar, Report, make_parser, result_path, run_card

MODEL = "distilbert/distilgpt2"
STEPS, BATCH_SIZE, TOKENS = 48, 2, 32
MAX_COPIES = 3.0


def train(folder: Path, name: str, uses_lasgd: bool, config: dict[str, str], steps: int) -> None:
    """One rank.

    After every step and at the end, it writes its peak in copies of the parameters into a file.
    """
    import torch
    import transformers

    import lasgd

    transformers.logging.disable_progress_bar()
    transformers.logging.set_verbosity_error()
    model = transformers.AutoModelForCausalLM.from_pretrained(MODEL).train()
    optimizer = torch.optim.AdamW(model.parameters(), 1e-5)
    n_bytes = sum(parameter.nbytes for parameter in model.parameters())
    data = torch.randint(
        50_000, (steps * BATCH_SIZE, TOKENS), generator=torch.Generator().manual_seed(0)
    )
    batches = torch.utils.data.DataLoader(data, BATCH_SIZE, sampler=lasgd.ElasticSampler(data))
    averaging = None
    if uses_lasgd:
        options = {"run": folder / name, "config": lasgd.AveragingConfig(checkpoints=4, **config)}
        averaging = lasgd.attach(
            model, optimizer, samples=len(data), batch_size=BATCH_SIZE, **options
        )
        batches = averaging.batches(batches)

    def write_peak() -> None:
        with open(folder / f"{name}.peak", "a") as file:
            peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 / n_bytes
            print(peak, averaging.runtime.counters.waited_s if averaging else 0.0, file=file)

    for tokens in batches:
        model(tokens, labels=tokens).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        write_peak()
    if averaging is not None:
        averaging.finish()
    write_peak()


def take_peak(folder: Path) -> tuple[float, float]:
    """Returns the largest peak and the longest wait of all ranks, and deletes their files."""
    rows = []
    for path in folder.glob("*.peak"):
        rows.append(tuple(map(float, path.read_text().split("\n")[-2].split())))
        path.unlink()
    return max(row[0] for row in rows), max(row[1] for row in rows)


def main(argv: Sequence[str] | None = None) -> int:
    """Runs the benchmark and returns the exit code."""
    arguments = make_parser("checkpoint_memory", __doc__).parse_args(argv)
    steps, context = STEPS // 2 if arguments.quick else STEPS, fork_server()
    settings = {
        "quick": arguments.quick,
        "model": MODEL,
        "steps": steps,
        "batch_size": BATCH_SIZE,
        "tokens": TOKENS,
    }
    report = Report("checkpoint_memory", run_card(settings, [0]))
    with tempfile.TemporaryDirectory(prefix="lasgd-memory-") as name:
        folder = Path(name)
        with launch(context, 1, is_elastic=False) as ranks:
            ranks.start(train, folder, "alone", False, {}, steps // 4)
            ranks.wait_finished()
        baseline = report.figures["baseline_copies"] = take_peak(folder)[0]
        for wire in ["auto"] if arguments.quick else ["auto", "int8", "sparse"]:
            config = {"wire": wire, "transport": "auto" if wire == "auto" else "zeromq"}
            for phase in ("until the kill", "resumed to the end"):
                begin_s = time.monotonic()
                with launch(context, 2, is_elastic=True) as ranks:
                    for machine in "ab":
                        ranks.start(train, folder, machine, True, config, steps)
                    if phase == "until the kill":
                        ranks.wait_until(lambda: any(folder.glob("b/checkpoints/000002/*.pt")))
                    else:
                        ranks.wait_finished()
                peak, waited_s = take_peak(folder)
                figures = {
                    "copies": peak,
                    "waited_s": waited_s,
                    "wall_s": time.monotonic() - begin_s,
                }
                report.figures[f"{wire}, {phase}"] = figures
                report.add(
                    Bar(
                        f"extra copies with wire={wire}, {phase}",
                        peak - baseline,
                        at_most=MAX_COPIES,
                    )
                )
                shutil.rmtree(folder / "a")
            shutil.rmtree(folder / "b")
    if not arguments.quick:
        int8, sparse = (
            max(v["copies"] for k, v in report.figures.items() if k.startswith(w))
            for w in ("int8", "sparse")
        )
        report.add(Bar("copies with wire=sparse minus those with int8", sparse - int8, at_most=0))
    return report.finish(result_path("checkpoint_memory", arguments))


if __name__ == "__main__":
    sys.exit(main())
