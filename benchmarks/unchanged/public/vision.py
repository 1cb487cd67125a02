"""Classifiers and a detector, all with BatchNorm: timm, Ultralytics and Lightning."""

import csv
import json
from pathlib import Path

from programs import shapes

from public.program import (
    BENCHMARK,
    TORCHVISION_PATH,
    VISION_PACKAGES,
    Program,
    copy_cifar,
    flags,
    python,
    shorten,
)


def last_value(table: Path, column: str) -> float:
    with table.open() as file:
        *_, last_row = csv.DictReader(file)
    return float(last_row[column])


class Timm(Program):
    """A small ResNet on a tenth of CIFAR-10, with mixup and a moving average."""

    def create_assets(self, folders):
        copy_cifar(folders, self.assets(folders), train=5120, val=4000)

    def python_path(self, folders):
        return [self.checkout(folders), *TORCHVISION_PATH]

    def command(self, folders, seed, fraction=1.0):
        epochs = shorten(4, fraction)
        settings = {
            "data-dir": self.assets(folders),
            "model": "test_resnet",
            "num-classes": 10,
            "img-size": 24,
            "crop-pct": 1.0,
            "batch-size": self.batch_size,
            "validation-batch-size": 250,
            "epochs": epochs,
            "val-interval": epochs,
            "lr": 0.1,
            "sched": "cosine",
            "warmup-epochs": 0,
            "mixup": 0.2,
            "color-jitter": 0,
            "model-ema-decay": 0.97,
            "workers": 1,
            "device": "cpu",
            "seed": seed,
            "output": ".",
            "experiment": "output",
        }
        switches = ["--model-ema", "--sched-on-updates", "--scale", "0.7", "1.0"]
        widths = ["--model-kwargs", "stem_width=8", "channels=(16,32,16,64)"]
        return python(self.checkout(folders) / "train.py", *flags(settings), *switches, *widths)

    def evaluate(self, folders, run_folder):
        # With --model-ema, the summary has the results of the moving average.
        return last_value(run_folder / "output" / "summary.csv", "eval_top1")


class Ultralytics(Program):
    """The `yolo` command, on a network of a few convolutions that is described in `assets`."""

    def write_configuration(self, folders, backbone, head):
        """Writes the model, whose layers are [input, repeats, module, arguments]."""
        assets = self.assets(folders)
        model = {"nc": 10, "backbone": backbone, "head": head}
        (assets / "model.yaml").write_text(json.dumps(model))
        (assets / "Ultralytics").mkdir()
        (assets / "Ultralytics" / "Arial.ttf").touch()  # or it is downloaded
        yolo_settings = python(VISION_PACKAGES / "bin" / "yolo", "settings", "sync=False")
        self.run(folders, yolo_settings)

    def python_path(self, folders):
        return TORCHVISION_PATH

    def environment(self, folders):
        variables = {"YOLO_CONFIG_DIR": str(self.assets(folders))}
        return super().environment(folders) | variables

    def train_command(self, folders, task, settings):
        common_settings = {
            "model": self.assets(folders) / "model.yaml",
            "batch": self.batch_size,
            "nbs": self.batch_size,  # no gradient accumulation
            "warmup_epochs": 1,
            "device": "cpu",
            "workers": 0,
            "amp": False,
            "plots": False,
            "val": False,  # the last epoch is validated and saved nevertheless
            "save": False,
            "save_dir": "output",
        }
        arguments = flags(common_settings | settings, prefix="")
        return python(VISION_PACKAGES / "bin" / "yolo", task, "train", *arguments)


class UltralyticsClassification(Ultralytics):
    """On a twentieth of CIFAR-10, with the optimizer that Ultralytics chooses."""

    def create_assets(self, folders):
        copy_cifar(folders, self.assets(folders) / "data", train=2560, val=2000)
        backbone = [[-1, 1, "Conv", [channels, 3, 2]] for channels in (8, 16, 32, 32)]
        self.write_configuration(folders, backbone, [[-1, 1, "Classify", ["nc"]]])

    def command(self, folders, seed, fraction=1.0):
        settings = {
            "data": self.assets(folders) / "data",
            "imgsz": 32,
            "cache": "ram",
            "epochs": shorten(4, fraction),
            "seed": seed,
            # Augmentation runs in the training process, and would cost more than the model.
            "auto_augment": None,
            "erasing": 0.0,
            "hsv_h": 0.0,
            "hsv_s": 0.0,
            "hsv_v": 0.0,
        }
        return self.train_command(folders, "classify", settings)

    def evaluate(self, folders, run_folder):
        return 100 * last_value(run_folder / "output" / "results.csv", "metrics/accuracy_top1")


class UltralyticsDetection(Ultralytics):
    """On generated shapes, with SGD. The loss is summed over the batch."""

    def create_assets(self, folders):
        shapes.write_datasets(self.assets(folders) / "data", 1600)
        backbone = [[-1, 1, "Conv", [channels, 3, 2]] for channels in (8, 16, 32, 32)]
        self.write_configuration(folders, backbone, [[[-1], 1, "Detect", ["nc"]]])

    def command(self, folders, seed, fraction=1.0):
        settings = {
            "data": self.assets(folders) / "data" / "detect.yaml",
            "imgsz": shapes.SIZE,
            "epochs": shorten(6, fraction),
            "optimizer": "SGD",
            "seed": seed,
            "cache": "ram",
            "mosaic": 0.0,
            "close_mosaic": 0,
            "scale": 0.0,
            "hsv_h": 0.0,
            "hsv_s": 0.0,
            "hsv_v": 0.0,
        }
        return self.train_command(folders, "detect", settings)

    def evaluate(self, folders, run_folder):
        return 100 * last_value(run_folder / "output" / "results.csv", "metrics/mAP50-95(B)")


class Lightning(Program):
    """A perceptron on synthetic data, validated and saved after every epoch."""

    def command(self, folders, seed, fraction=1.0):
        settings = {
            "batch-size": self.batch_size,
            "samples": 4096,
            "epochs": shorten(4, fraction),
            "step-s": 0,
            "seed": seed,
        }
        return python(BENCHMARK / "programs" / "lightning_trainer.py", *flags(settings))
