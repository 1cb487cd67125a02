"""The commands of four trainers that use DistributedDataParallel, and how to read their results.

Their code is not in this repository. To set them up in a folder WORK:

1. Run `make install .venv/vision`, for TRL, Lightning and torchvision.
2. Check out each repository of `COMMITS` as WORK/<name of the repository>.
3. Run `pip install --no-deps --target WORK/packages importlib-metadata zipp`, for diffusers.
4. Unpack the images to WORK/{cifar10,tiny-imagenet-20}/{train,val}/<class>/.
"""

import csv
import json
import os
import random
import re
import shutil
import subprocess
import sys
from pathlib import Path

from ddp.hosts import PROGRAMS
from shared.char_lm import help_texts

ROOT = PROGRAMS.parents[2]
COMMITS = {
    "huggingface/pytorch-image-models": "aa4b5850c1543fa488abf260f18390eda46cf85d",
    "huggingface/diffusers": "58eb52c0803ea9af3abec60841c2a093bdf1f951",
}


class Trainer:
    """One program. Its joint batch is the same for any number of ranks."""

    rates: tuple[float, ...]
    """The learning rates among which DDP's is chosen."""
    trained_bytes: int

    def __init__(self, work: Path):
        self.work = work
        self.assets = work / "assets" / type(self).__name__
        vision = ROOT / ".venv" / "vision"
        checkouts = [work / "pytorch-image-models", work / "diffusers" / "src", work / "packages"]
        self.variables = {
            "PYTHONPATH": os.pathsep.join(map(str, [ROOT / "benchmarks", *checkouts, vision])),
            "ACCELERATE_USE_CPU": "1",
            "HF_DATASETS_CACHE": str(self.assets / "datasets"),
            "HF_HUB_OFFLINE": "1",
            "HF_HUB_DISABLE_TELEMETRY": "1",
        }

    def prepare(self) -> None:
        """Downloads the model, and writes the data into the new folder `assets`."""

    def command(self, lr: float, seed: int, ranks: int, is_half: bool) -> list[object]:
        """Returns the script and its arguments. With `is_half`, it takes half as many steps."""
        raise NotImplementedError

    def loss(self, folder: Path) -> float:
        """Returns the held-out loss of the run whose rank 0 has worked in `folder`."""
        raise NotImplementedError


class Timm(Trainer):
    """timm's train.py fine-tunes ResNet-18 (11 M parameters) on Tiny ImageNet with SGD."""

    rates = (0.01, 0.03, 0.1)
    trained_bytes = 4 * 11_186_772

    def prepare(self):
        _download("timm/resnet18.a1_in1k")
        images = self.work / "tiny-imagenet-20"
        shutil.copytree(images, self.assets / "half")
        for path in sorted(self.assets.glob("half/train/*/*"))[::2]:
            path.unlink()

    def command(self, lr, seed, ranks, is_half):
        options = (
            f"--model resnet18.a1_in1k --pretrained --num-classes 20 --img-size 64 --lr {lr} "
            f"--batch-size {64 // ranks} --epochs 1 --warmup-epochs 0 --sched-on-updates "
            f"--workers 1 --device cpu --seed {seed} --output . --experiment output"
        )
        script = self.work / "pytorch-image-models" / "train.py"
        # The run has one epoch, so half of the images give half of the steps.
        images = self.assets / "half" if is_half else self.work / "tiny-imagenet-20"
        return [script, "--data-dir", images, *options.split()]

    def loss(self, folder):
        with (folder / "output" / "summary.csv").open() as file:
            *_, last_epoch = csv.DictReader(file)
        return float(last_epoch["eval_loss"])


class Trl(Trainer):
    """TRL's SFT fine-tunes Pythia (14 M parameters), with batch 1 and accumulation."""

    rates = (0.00003, 0.0001, 0.0003)
    trained_bytes = 4 * 14_067_712

    def prepare(self):
        _download("EleutherAI/pythia-14m")
        paragraphs = {" ".join(each.split())[:160] for each in help_texts().split("\n\n")}
        rows = [{"text": text} for text in sorted(paragraphs) if len(text) > 100]
        random.Random(0).shuffle(rows)
        (self.assets / "data").mkdir()
        (self.assets / "data" / "test.json").write_text(json.dumps(rows[:128]))
        (self.assets / "data" / "train.json").write_text(json.dumps(rows[128:]))

    def command(self, lr, seed, ranks, is_half):
        steps = 50 if is_half else 100
        options = (
            f"--model_name_or_path EleutherAI/pythia-14m --dtype float32 --learning_rate {lr} "
            f"--per_device_train_batch_size 1 --gradient_accumulation_steps {4 // ranks} "
            f"--max_steps {steps} --eval_strategy steps --eval_steps {steps} --use_cpu "
            f"--bf16 False --report_to none --seed {seed} --output_dir output"
        )
        return ["-m", "trl.scripts.sft", "--dataset_name", self.assets / "data", *options.split()]

    def loss(self, folder):
        state = json.loads(next(folder.glob("output/*/trainer_state.json")).read_text())
        return state["log_history"][-1]["eval_loss"]


class TrlLora(Trl):
    """The same with LoRA. Its links are so slow that TRL's own collectives nearly fill them."""

    rates = (0.0003, 0.0006, 0.0012)
    trained_bytes = 4 * 196_608

    def command(self, lr, seed, ranks, is_half):
        options = ["--use_peft", "--lora_target_modules", "all-linear"]
        return super().command(lr, seed, ranks, is_half) + options


class Lightning(Trainer):
    """Lightning trains a character transformer (0.4 M parameters) from scratch with AdamW."""

    rates = (0.005, 0.01, 0.02)
    trained_bytes = 4 * 427_111

    def command(self, lr, seed, ranks, is_half):
        options = ["--lr", lr, "--seed", seed, "--batch-size", 96 // ranks]
        return [PROGRAMS / "lightning_lm.py", *options, "--steps", 200 if is_half else 400]

    def loss(self, folder):
        return float(re.findall(r"FINAL (.*)", (folder / "log").read_text())[0])


class Diffusers(Trainer):
    """diffusers trains a U-Net (0.7 M parameters) with a moving average. It has no seed."""

    rates = (0.001, 0.003, 0.01)
    trained_bytes = 4 * 652_195

    def prepare(self):
        self._run_helper("create", self.assets / "model")
        (self.assets / "train").mkdir()
        for index, path in enumerate(sorted(self.work.glob("cifar10/train/*/*"))[::10]):
            shutil.copyfile(path, self.assets / "train" / f"{index}.jpg")

    def command(self, lr, seed, ranks, is_half):
        epochs = 1 if is_half else 2
        options = (
            f"--resolution 16 --train_batch_size {32 // ranks} --num_epochs {epochs} --use_ema "
            f"--learning_rate {lr} --lr_warmup_steps {20 * ranks} --random_flip "
            "--eval_batch_size 1 --ddpm_num_inference_steps 2 --output_dir output"
        )
        examples = self.work / "diffusers" / "examples" / "unconditional_image_generation"
        paths = ["--train_data_dir", self.assets / "train"]
        paths += ["--model_config_name_or_path", self.assets / "model"]
        return [examples / "train_unconditional.py", *paths, *options.split()]

    def loss(self, folder):
        return float(self._run_helper("evaluate", folder / "output", self.work / "cifar10" / "val"))

    def _run_helper(self, *arguments):
        command = [sys.executable, PROGRAMS / "unet.py", *arguments]
        return subprocess.check_output(command, env=os.environ | self.variables, text=True)


def _download(model: str) -> None:
    from huggingface_hub import snapshot_download

    snapshot_download(model, allow_patterns=["*.json", "*.txt", "model.safetensors"])


TRAINERS = {
    "timm": Timm,
    "trl": Trl,
    "trl-lora": TrlLora,
    "lightning": Lightning,
    "diffusers": Diffusers,
}
