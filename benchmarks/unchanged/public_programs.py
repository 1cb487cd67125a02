"""Public training programs with tiny models, described as data. As a script, it runs one alone.

Their code is not in this repository. To set them up:

1. Run `make install .venv/vision`, for TRL, Lightning, Ultralytics and torchvision.
2. Check out each `repository` below at its `commit`, as CHECKOUTS/<name of the repository>.
3. For each requirements-NAME.txt of this folder, run

       pip install -c constraints.txt --no-deps --target CHECKOUTS/packages/NAME -r THAT_FILE

4. Unpack CIFAR-10 to IMAGES/cifar10/{train,val}/<class>/*.jpg.
"""

import argparse
import dataclasses
import os
import subprocess
import tempfile
import time
from pathlib import Path

import numpy as np
from public import diffusion, language, vision
from public.program import BENCHMARK, Folders, Program

__all__ = ["PADDING", "PROGRAMS", "Folders", "Program"]

PADDING = BENCHMARK / "padding"  # for PYTHONPATH, before the program's own entries
DIFFUSERS_COMMIT = "58eb52c0803ea9af3abec60841c2a093bdf1f951"

PROGRAMS: dict[str, Program] = {
    program.name: program
    for program in [
        vision.Timm(
            name="timm",
            title="timm's train.py",
            repository="huggingface/pytorch-image-models",
            commit="aa4b5850c1543fa488abf260f18390eda46cf85d",
            metric="top-1 of the moving average, %",
            higher_is_better=True,
            batch_size=64,
            sample_ms=3,
            trained_bytes=4 * 106_274,
            more_conditions=("visit", "link-400"),
        ),
        vision.UltralyticsClassification(
            name="ultralytics-classify",
            title="Ultralytics, classification",
            repository="ultralytics/ultralytics",  # the release in constraints.txt
            metric="top-1, %",
            higher_is_better=True,
            batch_size=32,
            sample_ms=8,
        ),
        vision.UltralyticsDetection(
            name="ultralytics-detect",
            title="Ultralytics, detection with SGD",
            repository="ultralytics/ultralytics",
            metric="mAP50-95, %",
            higher_is_better=True,
            batch_size=32,
            sample_ms=10,
        ),
        vision.Lightning(
            name="lightning", title="Lightning", metric="loss", batch_size=64, sample_ms=2.5
        ),
        diffusion.Unconditional(
            name="diffusers-unconditional",
            title="diffusers, unconditional",
            repository="huggingface/diffusers",
            commit=DIFFUSERS_COMMIT,
            metric="loss of the moving average",
            batch_size=16,
            sample_ms=16,
        ),
        diffusion.TextToImageLora(
            name="diffusers-lora",
            title="diffusers, LoRA with `--max_train_steps`",
            repository="huggingface/diffusers",
            commit=DIFFUSERS_COMMIT,
            metric="loss",
            batch_size=16,
            sample_ms=20,
        ),
        diffusion.Kohya(
            name="kohya",
            title="kohya's train_network.py, shortened",
            repository="kohya-ss/sd-scripts",
            commit="48d368fa557731ad0488c07304dfeba8c07910eb",
            metric="loss",
            batch_size=1,
            is_divisible=False,
            sample_ms=120,
        ),
        language.Trl(
            name="trl",
            title="TRL",
            repository="huggingface/trl",  # the release that `make install` installs
            metric="loss",
            batch_size=16,
            sample_ms=14,
        ),
        language.LlamaFactory(
            name="llama-factory",
            title="LLaMA-Factory with batch 1, shortened",
            repository="hiyouga/LLaMA-Factory",
            commit="ff6d4d12eeb035d6ce06805a5733dd7b29f2ac30",
            metric="loss",
            batch_size=1,
            is_divisible=False,
            sample_ms=30,
        ),
        language.NanoGpt(
            name="nanogpt",
            title="nanoGPT, shortened",
            repository="karpathy/nanoGPT",
            commit="3adf61e154c3fe3fca428ad6bc3818b27a3b8291",
            metric="loss",
            batch_size=12,
            is_divisible=False,
            sample_ms=8,
        ),
        language.DistilGpt2(
            name="distilgpt2",
            title="LoRA on distilgpt2, not padded",
            metric="loss",
            batch_size=8,
            sample_ms=0,
        ),
    ]
}


def run_alone(program: Program, folders: Folders, seed: int, fraction: float, sample_ms: float):
    """Runs the program in a new folder of the cache, and prints its timing and its metric."""
    program.prepare(folders)
    run_folder = Path(tempfile.mkdtemp(prefix=f"run-{program.name}-", dir=folders.cache))
    log_path = run_folder / "micro_batches.txt"
    environment = os.environ | program.environment(folders)
    python_path = filter(None, [str(PADDING), environment["PYTHONPATH"]])
    environment["PYTHONPATH"] = os.pathsep.join(python_path)
    environment |= {"SAMPLE_MS": str(sample_ms), "MICRO_BATCH_LOG": str(log_path)}

    print(f"{program.name} runs in {run_folder}", flush=True)
    command = program.command(folders, seed, fraction)
    started_at = time.time()
    with (run_folder / "output.txt").open("w") as output:
        subprocess.run(
            command, cwd=run_folder, env=environment, stdout=output, stderr=output, check=True
        )
    ended_at = time.time()
    value = program.evaluate(folders, run_folder)
    evaluation_s = time.time() - ended_at

    starts, ends, samples = np.loadtxt(log_path, unpack=True, ndmin=2)
    gaps_s = starts[1:] - ends[:-1]
    print(
        f"{len(samples)} micro-batches, {samples.sum():.0f} samples, {program.metric} {value:.4f}\n"
        f"start-up {starts[0] - started_at:.1f} s, training {ends[-1] - starts[0]:.1f} s, "
        f"exit {ended_at - ends[-1]:.1f} s, evaluation {evaluation_s:.1f} s\n"
        f"forward and backward {1000 * np.median(ends - starts):.1f} ms (median), "
        f"between them {1000 * np.median(gaps_s):.1f} ms (median) and {gaps_s.sum():.1f} s in all"
    )


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("program", choices=PROGRAMS)
    for name in ("checkouts", "cache", "images"):
        parser.add_argument(f"--{name}", type=lambda text: Path(text).resolve(), required=True)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--fraction", type=float, default=1.0)
    parser.add_argument("--batch-size", type=int, help="to see what a part of a batch costs")
    parser.add_argument("--sample-ms", type=float, default=0.0)
    options = parser.parse_args()

    program = PROGRAMS[options.program]
    if options.batch_size:
        program = dataclasses.replace(program, batch_size=options.batch_size)
    folders = Folders(options.checkouts, options.cache, options.images)
    run_alone(program, folders, options.seed, options.fraction, options.sample_ms)


if __name__ == "__main__":
    main()
