"""What the benchmarks know of a training program."""

import dataclasses
import json
import os
import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

BENCHMARK = Path(__file__).resolve().parents[1]
TINY_MODELS = BENCHMARK / "tiny_models"  # scripts that create and evaluate them
ROOT = BENCHMARK.parents[1]
VISION_PACKAGES = ROOT / ".venv" / "vision"  # made by `make .venv/vision`
TORCHVISION_PATH = [ROOT / "tests" / "cpu_torchvision", VISION_PACKAGES]

OFFLINE = {
    "HF_HUB_OFFLINE": "1",
    "HF_DATASETS_OFFLINE": "1",
    "HF_HUB_DISABLE_TELEMETRY": "1",
    "WANDB_MODE": "disabled",
    "YOLO_OFFLINE": "true",
    "YOLO_AUTOINSTALL": "false",
}


@dataclass(frozen=True)
class Folders:
    """Absolute paths, because the programs run in folders of their own."""

    checkouts: Path  # holds each repository under its name, and packages/<name>
    cache: Path  # for generated data and models
    images: Path  # holds cifar10/{train,val}/<class>/*.jpg

    def packages(self, name: str) -> Path:
        """Returns the folder into which requirements-`name`.txt was installed."""
        return self.checkouts / "packages" / name


@dataclass(frozen=True, kw_only=True)
class Program:
    """A training program, with a model so small that padding decides how long a step takes."""

    name: str
    repository: str | None = None  # owner/name on GitHub
    commit: str | None = None  # None for an installed package, and for our own programs
    metric: str
    higher_is_better: bool = False
    batch_size: int  # of a micro-batch
    is_divisible: bool = True  # whether a DataLoader yields batches of several samples
    sample_ms: float  # the recommended padding

    title: str = ""  # for the README
    trained_bytes: int = 0  # needed only for the conditions with a slow link
    more_conditions: tuple[str, ...] = ()

    @property
    def conditions(self) -> list[str]:
        """The names of those under which it is compared with one machine."""
        if not self.sample_ms:  # real work needs a core for each machine
            return ["1+1"]
        if not self.is_divisible:
            return ["1+1", "1+1/3"]
        return ["1+1", "1+1/3", "1+1+1+1", *self.more_conditions]

    def describe(self) -> dict[str, object]:
        """Returns the settings that are stored with its runs."""
        return dataclasses.asdict(self)

    def prepare(self, folders: Folders) -> None:
        """Creates the data and the initial model in the cache, unless they are there."""
        assets = self.assets(folders)
        marker = assets / "prepared"
        if marker.exists():
            return
        shutil.rmtree(assets, ignore_errors=True)
        assets.mkdir(parents=True)
        self.create_assets(folders)
        marker.touch()

    def command(self, folders: Folders, seed: int, fraction: float = 1.0) -> list[str]:
        """Returns the one-machine command, which writes its outputs to the working directory.

        `fraction` shortens the training and its schedule, to whole epochs where it must.
        """
        raise NotImplementedError

    def environment(self, folders: Folders) -> dict[str, str]:
        """Returns the variables to add to `os.environ`. PYTHONPATH is one, and may be empty."""
        return OFFLINE | {
            "PYTHONPATH": os.pathsep.join(map(str, self.python_path(folders))),
            "OMP_NUM_THREADS": "1",
            "PYTHONDONTWRITEBYTECODE": "",  # or every start compiles the checkout again
            "TOKENIZERS_PARALLELISM": "false",
            "HF_DATASETS_CACHE": str(self.assets(folders) / "datasets"),
        }

    def evaluate(self, folders: Folders, run_folder: Path) -> float:
        """Returns the held-out metric of what the command saved or logged in `run_folder`."""
        return json.loads((run_folder / "result.json").read_text())["loss"]

    def create_assets(self, folders: Folders) -> None:
        """Fills the empty folder `self.assets(folders)`."""

    def python_path(self, folders: Folders) -> list[Path]:
        return []

    def assets(self, folders: Folders) -> Path:
        return folders.cache / self.name

    def checkout(self, folders: Folders) -> Path:
        return folders.checkouts / Path(self.repository).name

    def run(self, folders: Folders, command: list[str]) -> str:
        """Runs a command with the program's libraries, and returns the last line of its output."""
        environment = os.environ | self.environment(folders)
        output = subprocess.check_output(command, env=environment, text=True)
        return output.strip().rpartition("\n")[2]


def python(*arguments: object) -> list[str]:
    return [sys.executable, *map(str, arguments)]


def flags(settings: dict[str, object], prefix: str = "--") -> list[str]:
    return [f"{prefix}{name}={value}" for name, value in settings.items()]


def shorten(count: int, fraction: float) -> int:
    return max(1, round(count * fraction))


def cifar_images(folders: Folders, split: str, count: int) -> list[Path]:
    """Returns about `count` images of CIFAR-10, equally many of each class."""
    classes = sorted((folders.images / "cifar10" / split).iterdir())
    per_class = count // len(classes)
    return [path for folder in classes for path in sorted(folder.iterdir())[:per_class]]


def copy_cifar(folders: Folders, target: Path, **counts: int) -> None:
    """Copies `counts[split]` images to `target/<split>/<class>`."""
    for split, count in counts.items():
        for path in cifar_images(folders, split, count):
            folder = target / split / path.parent.name
            folder.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(path, folder / path.name)
