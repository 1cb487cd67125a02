"""Runs Ultralytics' own `yolo` command as a child process, and converts its outputs to those of the
other programs.
"""

import argparse
import csv
import os
import shutil
import subprocess
from pathlib import Path

import shapes

parser = argparse.ArgumentParser()
parser.add_argument("--task", choices=("classify", "detect"), default="classify")
parser.add_argument("--seed", type=int, default=0)
parser.add_argument("--batch-size", type=int, default=16)
parser.add_argument("--epochs", type=int, default=10)
parser.add_argument("--samples", type=int, default=960)
options = parser.parse_args()

folder = Path.cwd()
shapes.write_datasets(folder / "data", options.samples)
os.environ.update(YOLO_CONFIG_DIR=str(folder), CPU_NMS="1")  # see tests/cpu_torchvision
(folder / "Ultralytics").mkdir(exist_ok=True)
(folder / "Ultralytics" / "Arial.ttf").touch()  # or it is downloaded, although nothing is plotted

settings = {
    "epochs": options.epochs,
    "batch": options.batch_size,
    "seed": options.seed,
    "project": folder,
}
settings |= {"name": "output", "plots": False, "amp": False}
# no gradient accumulation, so that `batch` is the size of a step
settings["nbs"] = options.batch_size
if options.task == "classify":
    settings |= {"data": folder / "data" / "classify", "model": "yolo11n-cls.yaml", "imgsz": 32}
    metric = "metrics/accuracy_top1"
else:
    settings |= {
        "data": folder / "data" / "detect.yaml",
        "model": "yolo11n.yaml",
        "imgsz": shapes.SIZE,
    }
    metric = "metrics/mAP50(B)"
arguments = [f"{name}={value}" for name, value in settings.items()]
subprocess.run([shutil.which("yolo") or "yolo", options.task, "train", *arguments], check=True)

import tasks  # noqa: E402
import torch  # noqa: E402

torch.save(
    torch.load("output/weights/last.pt", weights_only=False)["model"].state_dict(), "model.pt"
)
with open("output/results.csv") as file:
    *_, last_epoch = csv.DictReader(file)
tasks.write_result(loss=1 - float(last_epoch[metric]))
