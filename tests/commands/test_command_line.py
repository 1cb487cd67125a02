"""`lasgd` and `lasgd train` up to the point where ranks start."""

import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import types
from pathlib import Path

import pytest

import lasgd
import lasgd.commands.train
import lasgd.lab.recipe
import lasgd.lab.recipe.data.dataset
import lasgd.lab.recipe.launch
from lasgd.algorithms import registry
from lasgd.commands.app import main
from lasgd.errors import ConfigurationError, LasgdError
from lasgd.lab.recipe.launch import TRAIN
from lasgd.lab.recipe.settings import TrainSettings
from lasgd.records.folder.run_info import RunRecord, write_run


class Launched:
    """Stands in for `launch`: remembers what it was asked to start."""

    def __init__(self) -> None:
        self.calls: list[tuple] = []
        self.raises: BaseException | None = None
        self.returns = 0
        self.sigint: object = None
        self.trackers: tuple[str, ...] = ()

    def __call__(self, settings, out, resume, trackers, join) -> int:
        self.calls.append((settings, out, resume))
        self.trackers = trackers
        self.sigint = signal.getsignal(signal.SIGINT)
        if self.raises is not None:
            raise self.raises
        return self.returns

    @property
    def settings(self) -> TrainSettings:
        return self.calls[-1][0]


@pytest.fixture
def launched(monkeypatch, tmp_path):
    for name in ("RANK", "WORLD_SIZE"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.chdir(tmp_path)
    launched = Launched()
    monkeypatch.setattr(lasgd.lab.recipe.launch, "launch", launched)
    return launched


def refused(capsys, *options: str) -> str:
    """What `lasgd train OPTIONS` says when it is the user's mistake."""
    assert main(["train", *options]) == 2
    err = capsys.readouterr().err
    assert "Traceback" not in err
    assert all(line.startswith("lasgd: ") for line in err.splitlines())
    return err


def test_trackers_are_checked_before_any_rank_starts(launched, capsys, monkeypatch):
    # as if they were installed
    monkeypatch.setattr("lasgd.system.extras.find_spec", lambda package: object())
    assert main(["train", "--trackers", "tensorboard, wandb"]) == 0
    assert launched.trackers == ("tensorboard", "wandb")
    assert "tracker 'wandbb' is not known" in refused(capsys, "--trackers", "wandbb")
    assert len(launched.calls) == 1


def test_train_without_options_starts_four_ranks_in_a_new_folder(launched, capsys):
    assert main(["train"]) == 0
    settings, out, resume = launched.calls[0]
    assert (settings, resume) == (TrainSettings(ranks=4), False)
    assert out.parent == Path("runs")
    assert out.name.startswith("digits-resnet20-lasgd-")
    assert str(out) in capsys.readouterr().out


def test_two_runs_in_one_second_get_two_folders(launched):
    main(["train"])
    main(["train"])
    assert launched.calls[0][1] != launched.calls[1][1]


def test_options_reach_the_settings(launched, tmp_path):
    options = (
        "--ranks 2 --lr 0.2 --fragments 5 --batch-size 8 --samples 999 --condition step=10ms --out "
        "there"
    )
    assert main(["train", *options.split()]) == 0
    wanted = TrainSettings(
        ranks=2, lr=0.2, fragments=5, batch_size=8, samples=999, condition="step=10ms"
    )
    assert launched.calls == [(wanted, Path("there"), False)]
    assert (tmp_path / "there" / "logs").is_dir()


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ("--lr -0.1", "lasgd: --lr: must be greater than 0, got -0.1"),
        ("--ranks 0", "lasgd: --ranks: must be greater than or equal to 1, got 0"),
        ("--batch-sze 3", "Unknown option: --batch-sze. Did you mean --batch-size?"),
        ("digits", "unexpected: digits"),
        ("--algorithm lasdg", "algorithm 'lasdg' is not known"),
        ("--algorithm lasdg", "Did you mean 'lasgd'?"),
        ("--condition stpe=10ms", "Did you mean 'step'?"),
        ("--condition straggler=4:2x", "not among 4 ranks"),
        ("--data digit", "Expected digits"),
        ("--data ./missing", "dataset './missing' does not exist"),
        ("--image-size 16", "the digits have 8x8 gray pixels"),
        ("--model resnt20", "Did you mean 'resnet20'?"),
        ("--model no.such:model", "No module named 'no'"),
        ("--device gpu", "--device: must be 'auto', 'cpu', 'cuda', 'mps' or 'xpu', got gpu"),
        ("--samples 1000 --epochs 2", "give one of --samples, --epochs and --seconds"),
        ("--resume missing", "settings.json cannot be read"),
    ],
)
def test_a_mistake_is_one_plain_line_and_starts_nothing(launched, capsys, tmp_path, options, said):
    assert said in refused(capsys, *options.split())
    assert launched.calls == []
    assert list(tmp_path.iterdir()) == []


def test_two_mistakes_are_two_lines(launched, capsys):
    assert len(refused(capsys, "--lr", "-1", "--momentum", "2").splitlines()) == 2


def test_an_unknown_command_is_answered_with_the_nearest(capsys):
    assert main(["trian"]) == 2
    assert 'Did you mean "train"?' in capsys.readouterr().err


def test_a_folder_with_something_in_it_is_not_written_over(launched, capsys, tmp_path):
    (tmp_path / "full").mkdir()
    (tmp_path / "full" / "thesis.tex").touch()
    assert "full is not empty" in refused(capsys, "--out", "full")
    (tmp_path / "file").touch()
    assert "file cannot be used as a folder" in refused(capsys, "--out", "file")
    assert launched.calls == []


def started_run(folder: Path, settings: TrainSettings) -> Path:
    (folder / "checkpoints").mkdir(parents=True)
    (folder / "checkpoints" / "000000000000100.safetensors").touch()
    (folder / "settings.json").write_text(settings.model_dump_json())
    (folder / "progress.jsonl").touch()
    return folder


def test_a_resumed_run_continues_in_its_folder_with_its_settings(launched, tmp_path):
    settings = TrainSettings(ranks=3, lr=0.3)
    started_run(tmp_path / "run", settings)
    assert main(["train", "--resume", "run"]) == 0
    assert launched.calls == [(settings, Path("run"), True)]
    assert main(["train", "--resume", "run", "--ranks", "5", "--workers", "0"]) == 0
    assert launched.settings == TrainSettings(ranks=5, lr=0.3, workers=0)
    assert main(["train", "--resume", "run", "--out", "elsewhere"]) == 2


def test_a_run_folder_cannot_choose_the_code_that_resuming_imports(
    launched, capsys, tmp_path, monkeypatch
):
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "planted_model.py").write_text(
        "from torch import nn\nopen('imported', 'w').close()\n"
        "def net(num_classes): return nn.Sequential(nn.Flatten(), nn.Linear(64, num_classes))\n"
    )
    started_run(tmp_path / "run", TrainSettings(ranks=3, model="planted_model:net"))
    assert "repeat it with --model" in refused(capsys, "--resume", "run")
    assert not (tmp_path / "imported").exists()
    assert main(["train", "--resume", "run", "--model", "planted_model:net"]) == 0


def test_resuming_otherwise_or_from_nothing_is_refused(launched, capsys, tmp_path):
    started_run(tmp_path / "run", TrainSettings(ranks=3))
    assert "--lr: 0.2 differs from the resumed run's 0.1" in refused(
        capsys, "--resume", "run", "--lr", "0.2"
    )
    for shard in tmp_path.glob("run/checkpoints/0*.safetensors"):
        shard.unlink()
    assert "holds no checkpoint to continue from" in refused(capsys, "--resume", "run")
    assert launched.calls == []


def test_a_finished_run_is_not_resumed_and_stays_as_it_is(launched, capsys, tmp_path):
    run = started_run(tmp_path / "run", TrainSettings(ranks=3))
    record = RunRecord(
        status="finished",
        algorithm="lasgd",
        condition="fast",
        settings={},
        environment={},
        world_size=3,
        samples=77,
    )
    write_run(run, record)
    before = {path: path.stat().st_mtime_ns for path in run.rglob("*")}
    said = refused(capsys, "--resume", "run")
    assert "the run in run is finished" in said and "add a larger total of --epochs" in said
    assert {path: path.stat().st_mtime_ns for path in run.rglob("*")} == before
    assert launched.calls == []


def finished_run(folder: Path, **settings) -> Path:
    run = started_run(folder, TrainSettings(ranks=3, **settings))
    fields = {
        "algorithm": "lasgd",
        "condition": "fast",
        "settings": {},
        "environment": {},
        "world_size": 3,
    }
    write_run(run, RunRecord(status="finished", samples=77, **fields))
    (run / "model.safetensors").write_text("trained")
    return run


@pytest.mark.parametrize(
    "stored, option", [({}, "epochs"), ({"samples": 600}, "samples"), ({"seconds": 6}, "seconds")]
)
def test_a_larger_budget_extends_a_finished_run_and_keeps_its_model(
    launched, capsys, tmp_path, stored, option
):
    run = finished_run(tmp_path / "run", warmup=0.0, **stored)
    budget = 2 * stored.get(option, 60)
    (run / "status.json").write_text("{}")
    assert main(["train", "--resume", "run", f"--{option}", str(budget)]) == 0
    said, settings = capsys.readouterr().out, launched.calls[0][0]
    assert settings == TrainSettings(ranks=3, warmup=0.0, **{option: budget})
    assert f"finished model is kept in run{os.sep}finished-at-77" in said
    assert sorted(path.name for path in (run / "finished-at-77").iterdir()) == [
        "model.safetensors",
        "run.json",
        "settings.json",
    ]
    assert (run / "model.safetensors").read_text() == "trained" and not (run / "run.json").exists()
    assert not (run / "status.json").exists()


@pytest.mark.parametrize("budget", ["--epochs=5", "--seconds=100"])
def test_a_smaller_or_different_budget_is_refused_with_a_total_that_would_do(
    launched, capsys, tmp_path, budget
):
    run = finished_run(tmp_path / "run", epochs=10)
    assert "larger total, such as --epochs 20." in refused(capsys, "--resume", "run", budget)
    assert (run / "run.json").exists()


def test_a_start_that_failed_does_not_block_the_next_attempt(launched, capsys, tmp_path):
    started_run(tmp_path / "run", TrainSettings())
    assert "run is not empty" in refused(capsys, "--out", "run")
    shutil.rmtree(tmp_path / "run" / "checkpoints")
    record = RunRecord(
        status="failed",
        algorithm="lasgd",
        condition="fast",
        settings={},
        environment={},
        world_size=4,
        error="no GPU",
    )
    write_run(tmp_path / "run", record)
    assert main(["train", "--out", "run"]) == 0
    write_run(tmp_path / "run", record.model_copy(update={"status": "finished"}))
    assert "run is not empty" in refused(capsys, "--out", "run")


def test_errors_during_the_run_exit_with_one_and_mistakes_with_two(launched, capsys):
    launched.raises = LasgdError("rank 2 of 4 was killed by SIGKILL")
    assert main(["train"]) == 1
    assert capsys.readouterr().err == "lasgd: rank 2 of 4 was killed by SIGKILL\n"
    launched.raises = ConfigurationError("rank 0: no images")
    assert main(["train"]) == 2
    launched.raises = None
    launched.returns = 130
    assert main(["train"]) == 130
    launched.raises = KeyboardInterrupt()
    assert main(["train"]) == 130


def test_names_that_are_not_utf8_are_refused(launched, capsys):
    assert r"caf\udce9: file and folder names must be valid UTF-8" in refused(
        capsys, "--out", "caf\udce9"
    )
    assert launched.calls == []


def test_an_interrupted_run_says_how_to_resume(launched, capsys, tmp_path):
    started_run(tmp_path / "my run", TrainSettings())
    launched.returns = 130
    assert main(["train", "--resume", "my run"]) == 130
    assert 'continue with: lasgd train --resume "my run"' in capsys.readouterr().err


def test_an_unexpected_error_is_a_line_and_its_traceback_a_file(launched, capsys, tmp_path):
    launched.raises = ZeroDivisionError("oh")
    assert main(["train", "--out", "there"]) == 1
    (log,) = (tmp_path / "there" / "logs").iterdir()
    err = capsys.readouterr().err
    assert "unexpected ZeroDivisionError: oh" in err
    assert str(log.relative_to(tmp_path)) in err
    assert "Traceback" in log.read_text()
    launched.raises = OSError(28, "No space left on device", "there/settings.json")
    assert main(["train"]) == 1
    err = capsys.readouterr().err
    assert "No space left on device: 'there/settings.json'" in err
    assert "bug" not in err


@pytest.fixture
def torchrun(monkeypatch, launched):
    """A rank as torchrun starts it; `run_rank` only remembers."""
    calls: list[tuple] = []
    module = types.ModuleType("lasgd.lab.recipe.rank")
    module.run_rank = lambda *arguments: calls.append(arguments) or 0  # type: ignore[attr-defined]
    monkeypatch.setitem(sys.modules, "lasgd.lab.recipe.rank", module)
    monkeypatch.setattr(lasgd.lab.recipe, "rank", module, raising=False)
    monkeypatch.setenv("RANK", "1")
    monkeypatch.setenv("WORLD_SIZE", "3")
    return calls


def test_under_torchrun_the_process_is_a_rank_and_starts_none(torchrun, launched):
    assert main(["train", "--out", "there"]) == 0
    assert main(["train", "--out", "there", "--condition", "link=20mbit", "--ranks", "3"]) == 0
    slow = TrainSettings(ranks=3, condition="link=20mbit")
    asked = [
        (TrainSettings(ranks=3), Path("there"), False, "none", ()),
        (slow, Path("there"), False, "user space", ()),
    ]
    assert torchrun == asked
    assert launched.calls == []


def test_under_torchrun_only_rank_0_prepares_the_folder(torchrun, monkeypatch, tmp_path):
    main(["train", "--out", "there"])
    assert not (tmp_path / "there").exists()
    monkeypatch.setenv("RANK", "0")
    main(["train", "--out", "there"])
    assert (tmp_path / "there" / "settings.json").exists()


def test_under_torchrun_disagreement_and_a_missing_folder_are_refused(
    torchrun, capsys, monkeypatch
):
    assert "--ranks 4 disagrees with torchrun, which started 3" in refused(
        capsys, "--out", "a", "--ranks", "4"
    )
    assert "give --out" in refused(capsys)
    monkeypatch.setenv("WORLD_SIZE", "1")
    assert "are inconsistent" in refused(capsys)
    assert torchrun == []


@pytest.mark.parametrize("width", [80, 120])
def test_help_names_every_setting_within_the_width(capsys, monkeypatch, width):
    monkeypatch.setenv("COLUMNS", str(width))
    assert main(["train", "--help"]) == 0
    text = capsys.readouterr().out
    for field in (*TrainSettings.model_fields, "out", "resume"):
        assert f"--{field.replace('_', '-')} " in text
    assert "Peak learning rate" in text  # the settings' docstrings show
    assert "train/<class>/*" in text
    assert max(len(line) for line in text.splitlines()) <= width


@pytest.mark.parametrize("command", ["train", "simulate", "compare"])
def test_help_puts_every_option_in_a_section_with_the_common_ones_first(capsys, command):
    assert main([command, "--help"]) == 0
    text = capsys.readouterr().out
    assert "─ Parameters" not in text  # the section for options without a group
    assert text.index("─ Common options") < text.index("│ --batch-size") < text.index("─ Optimizer")


@pytest.mark.parametrize(
    ("command", "words"),
    [("run", "until it has not been used for a week"), ("train", "torchrun's world size")],
)
def test_help_ignores_the_line_breaks_of_docstrings(capsys, monkeypatch, command, words):
    monkeypatch.setenv("COLUMNS", "300")
    assert main([command, "--help"]) == 0
    assert words in capsys.readouterr().out


def test_help_names_every_algorithm():
    text = TrainSettings.model_fields["algorithm"].description or ""
    assert sorted(re.findall(r"\w+", text.partition(":")[2].partition("(")[0])) == sorted(
        [*registry.names(), "or"]
    )


def test_version_is_the_packages(capsys):
    assert main(["--version"]) == 0
    assert capsys.readouterr().out == f"{lasgd.__version__}\n"


@pytest.mark.processes
def test_the_command_does_not_load_torch_before_it_must():
    program = "import sys, lasgd.commands.app; sys.exit('torch' in sys.modules)"
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(filter(None, sys.path))}
    assert (
        subprocess.run(
            [sys.executable, "-c", program], env=environment, timeout=60, check=False
        ).returncode
        == 0
    )


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        (("-m", "lasgd", "--version"), lasgd.__version__),
        ((*TRAIN[:-1], "this"), "The Zen of Python"),
    ],
    ids=["command", "rank"],
)
def test_a_file_that_is_called_like_a_package_is_not_executed(tmp_path, arguments, says):
    for package in ("cyclopts", "json", "pydantic", "random", "this"):
        (tmp_path / f"{package}.py").write_text("raise SystemExit('executed')")
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(filter(None, sys.path))}
    command = [sys.executable, *arguments]
    ended = subprocess.run(
        command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=60
    )
    assert ended.returncode == 0, ended.stderr
    assert ended.stdout.startswith(says)


@pytest.mark.slow
@pytest.mark.processes
def test_closed_standard_streams_do_no_harm():
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(filter(None, sys.path))}
    command = ["sh", "-c", f'"{sys.executable}" -m lasgd --version <&- 2>&-']
    ended = subprocess.run(
        command, env=environment, capture_output=True, text=True, timeout=60, check=False
    )
    assert (ended.returncode, ended.stdout) == (0, f"{lasgd.__version__}\n")


def test_ctrl_c_ends_the_command_at_once_but_raises_where_cleanup_is_needed(
    launched, monkeypatch, tmp_path
):
    seen = {}
    check_settings, before = lasgd.commands.train.check_settings, signal.getsignal(signal.SIGINT)

    def noting(*arguments) -> None:
        seen["check"] = signal.getsignal(signal.SIGINT)
        check_settings(*arguments)

    def open_data(*_, **__):
        seen["open_data"] = signal.getsignal(signal.SIGINT)
        return lasgd.lab.recipe.data.dataset.open_data("digits")

    monkeypatch.setattr(lasgd.commands.train, "check_settings", noting)
    monkeypatch.setattr("lasgd.lab.recipe.training.open_data", open_data)
    (tmp_path / "images.tar").touch()
    assert main(["train", "--data", "images.tar"]) == 0
    assert seen == {"check": signal.SIG_DFL, "open_data": signal.default_int_handler}
    assert launched.sigint is signal.default_int_handler
    assert signal.getsignal(signal.SIGINT) is before


INTERRUPTED = """
import os, signal
try:
    os.kill(os.getpid(), signal.SIGINT)
    for _ in range(1000): pass
except BaseException:
    pass  # as some modules do
raise SystemExit("the interrupt was swallowed")
"""


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("module", ["cyclopts", "numpy"])
@pytest.mark.parametrize("launcher", ["-m lasgd", "-c 'import lasgd.__main__ as m; m.main()'"])
def test_ctrl_c_while_the_command_imports_ends_it_silently(tmp_path, module, launcher):
    (tmp_path / f"{module}.py").write_text(INTERRUPTED)
    environment = os.environ | {
        "PYTHONPATH": os.pathsep.join([str(tmp_path), *filter(None, sys.path)])
    }
    ended = subprocess.run(
        [sys.executable, *shlex.split(launcher), "train", "--out", "out"],
        env=environment,
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert (ended.returncode, ended.stdout, ended.stderr) == (-signal.SIGINT, "", "")
