"""Fine-tunes all of distilgpt2 on four ranks whose fp32 all-reduce takes 400 steps. Needs root and
`transformers`.

    python benchmarks/accuracy/language_model.py
        lasgd, DDP with PowerSGD, and one machine alone
    python benchmarks/accuracy/language_model.py --entries lasgd
        one of them
    python benchmarks/accuracy/language_model.py --quick
        smoke test with a tiny random model

The text is that of Python's `help()`. Steps are small and padded by sleeping, so that two cores and
16 GB carry all ranks. Every entry has the same time, to which its learning rate schedule is fitted.
Runs are added to the stored result one by one, and are not repeated without --again. Each takes 10
to 20 minutes.
"""

from __future__ import annotations

import functools
import os
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests" / "support"))

import torch
from torch import Tensor, nn

from shared import stored_runs
from shared.baseline_tuning import Cluster, fit_alone, fit_powersgd, powersgd_transfer_steps
from shared.char_lm import CharTask, help_texts
from shared.paced_baselines import train_alone, train_powersgd
from shared.paced_runs import MAX_STEP_RATIO, Plan, measure, train_lasgd
from shared.reporting import Bar, make_parser, run_card
from shared.slow_link_results import LANGUAGE_MODEL_ENTRIES, best_runs
from shared.stored_runs import Runs, StoredRuns

MODEL, DELAY, SECONDS, EVALUATIONS = "distilbert/distilgpt2", 400, 480.0, 4
LEARNING_RATES = {"lasgd": [3e-4], "powersgd": [3e-4], "alone": [7.5e-5, 1.5e-4, 3e-4]}


def _cached_folder(name: str) -> str:
    """Returns the model's folder in the cache. Loading by name would ask the hub for an adapter."""
    from huggingface_hub import hf_hub_download

    return str(Path(hf_hub_download(name, "config.json", local_files_only=True)).parent)


@functools.cache
def _tokenize(name: str) -> Tensor:
    from transformers import AutoTokenizer

    tokenizer: Any = AutoTokenizer.from_pretrained(
        _cached_folder(name), model_max_length=sys.maxsize
    )
    return torch.tensor(tokenizer(help_texts())["input_ids"])


@dataclass(frozen=True)
class FineTuningTask(CharTask):
    """The recipe of `CharTask` for a pretrained model, without dropout."""

    name: str | None = MODEL
    """None stands for a tiny random GPT-2 on characters."""
    context: int = 64
    batch_size: int = 1
    weight_decay: float = 0.01
    step_s: float = 4.0
    held_out_batches: tuple[int, int] = (10, 4)

    def tokens(self) -> Tensor:
        """Returns the whole text, (N,)."""
        return super().tokens() if self.name is None else _tokenize(self.name)

    def model(self, seed: int) -> nn.Module:
        """Returns the initial model. Ranks cannot download anything, so it must be in the cache."""
        from transformers import AutoModelForCausalLM, GPT2Config

        if self.name is not None:
            return AutoModelForCausalLM.from_pretrained(_cached_folder(self.name)).eval()
        torch.manual_seed(seed)
        sizes: Any = {
            "vocab_size": 256,
            "n_positions": self.context,
            "n_embd": 32,
            "n_layer": 1,
            "n_head": 2,
        }
        return AutoModelForCausalLM.from_config(
            GPT2Config(**sizes, bos_token_id=0, eos_token_id=0)
        ).eval()

    def logits(self, model: nn.Module, tokens: Tensor) -> Tensor:
        """Runs the forward pass."""
        return model(tokens, use_cache=False).logits


def make_plan(entry: str, cluster: Cluster, lr: float, matrix_rank: int, seed: int) -> Plan:
    """Returns the run of an entry."""
    plan = functools.partial(
        Plan, replace(cluster.task, lr=lr), delay=cluster.delay, seed=seed, evaluations=EVALUATIONS
    )
    if entry == "lasgd":
        return plan(train_lasgd, {"seconds": cluster.seconds}, is_elastic=True)
    if entry == "alone":
        return plan(train_alone, {"lr": lr} | fit_alone(cluster, {}), ranks=1)
    settings: dict[str, Any] = {"lr": lr, "matrix_rank": matrix_rank, "batches": 1, "bits": 16}
    transfer = {"transfer_steps": powersgd_transfer_steps(cluster, settings)}
    return plan(train_powersgd, settings | fit_powersgd(cluster, settings) | transfer)


def run_entry(entry: str, lr: float, cluster: Cluster, arguments: Any) -> dict[str, Any]:
    """Runs an entry on real links."""
    plan = make_plan(entry, cluster, lr, arguments.matrix_rank, arguments.seed)
    record = measure(plan)
    record.pop("round_log", None)
    return record | {"entry": entry, "lr": lr, "settings": plan.settings}


def bars(runs: Runs) -> Iterator[Bar]:
    """Yields the bars. Those without runs are not measured."""
    best = best_runs(runs)
    for entry in ("powersgd", "alone"):
        difference = (
            best["lasgd"]["loss"] - best[entry]["loss"] if {"lasgd", entry} <= best.keys() else None
        )
        yield Bar(
            f"final loss of lasgd minus that of {LANGUAGE_MODEL_ENTRIES[entry]}",
            difference,
            at_most=0,
        )
    yield Bar(
        "all ranks of lasgd end with the same bits", best.get("lasgd", {}).get("is_identical")
    )
    slowest = max((run["step_ratio"] for run in runs.values() if "step_ratio" in run), default=None)
    yield Bar(
        "duration of a step relative to its padded duration, in the worst run",
        slowest,
        at_most=MAX_STEP_RATIO,
    )


def main(argv: Sequence[str] | None = None) -> int:
    """Runs the benchmark and returns the exit code."""
    parser, entries = make_parser("language_model", __doc__), list(LANGUAGE_MODEL_ENTRIES)
    parser.add_argument("--entries", nargs="+", choices=entries, default=entries)
    parser.add_argument(
        "--seconds", type=float, default=SECONDS, help="the training time of each entry"
    )
    parser.add_argument(
        "--step-s", type=float, default=FineTuningTask.step_s, help="the padded duration of a step"
    )
    parser.add_argument(
        "--lr", type=float, nargs="+", help="the peak learning rates of the selected entries"
    )
    parser.add_argument(
        "--matrix-rank", type=int, default=2, help="the rank of PowerSGD's approximation"
    )
    stored_runs.add_options(parser)
    arguments = parser.parse_args(argv)
    task = (
        FineTuningTask(name=None, step_s=0.1)
        if arguments.quick
        else FineTuningTask(step_s=arguments.step_s)
    )
    cluster = Cluster(task, 10, 3.0) if arguments.quick else Cluster(task, DELAY, arguments.seconds)
    if task.name is not None:
        from transformers import AutoModelForCausalLM, AutoTokenizer

        for loader in (AutoTokenizer, AutoModelForCausalLM):
            loader.from_pretrained(task.name)  # downloads it
    settings = {
        "quick": arguments.quick,
        "model": task.name,
        "delay": cluster.delay,
        "seconds": cluster.seconds,
    }
    settings |= {"step_s": task.step_s, "tokens per step": task.batch_size * task.context}
    stored = StoredRuns("language_model", arguments, run_card(settings, [arguments.seed]), bars)
    stored.measure(
        {"initial": lambda: {"loss": task.held_out_loss(task.model(arguments.seed))}}, keep=True
    )
    # Page faults would otherwise take a third of a step, because the ranks allocate every gradient
    # anew.
    os.environ.update(MALLOC_MMAP_MAX_="0", MALLOC_TRIM_THRESHOLD_=str(2**32))
    runs = {
        f"{entry} lr={lr:g}": functools.partial(run_entry, entry, lr, cluster, arguments)
        for entry in arguments.entries
        for lr in arguments.lr or ([3e-3] if arguments.quick else LEARNING_RATES[entry])
    }
    stored.measure(runs)
    return stored.finish()


if __name__ == "__main__":
    sys.exit(main())
