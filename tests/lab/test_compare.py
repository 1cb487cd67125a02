"""`lasgd compare` with made-up runs: which runs it starts, and what its report says of them."""

import math
from pathlib import Path

import pytest

from lasgd.commands import compare as command
from lasgd.commands.app import main
from lasgd.lab.compare import runner
from lasgd.lab.compare.plan import first_crossing
from lasgd.records.folder.run_info import RunRecord, append_metrics, read_json, write_run

BEST_LRS = {"lasgd": 0.1, "sync_sgd": 0.2, "sgp": 0.4}
SECONDS = {"lasgd": 10.0, "sync_sgd": 40.0, "sgp": 20.0}


class MadeUpRuns:
    """Stands in for the child processes. Accuracy rises linearly, to 0.8 with the best rate."""

    def __init__(self):
        self.started: list[dict[str, str]] = []
        self.fails = lambda options: False
        self.overrun = 0.0

    def __call__(self, argv, log) -> int:
        options = dict(zip(argv[5::2], argv[6::2], strict=True)) | {"command": argv[4]}
        self.started.append(options)
        if self.fails(options):
            return 1
        algorithm, out = options["--algorithm"], Path(options["--out"])
        loss = 1 + abs(math.log2(float(options.get("--lr", 0.1)) / BEST_LRS[algorithm]))
        wall_s = SECONDS[algorithm] * (1 + int(options["--seed"]))
        rank = {"rank": 0, "local_steps": 10, "samples": 400, "rounds": 1, "bytes_sent": 0}
        rank |= {"compute_s": 1.0, "waited_s": 1.0, "staleness_steps": {"mean": 0, "max": 0}}
        record = {"status": "finished", "algorithm": algorithm, "condition": "", "settings": {}}
        record |= {"environment": {}, "world_size": 1, "samples": 400, "wall_s": wall_s}
        record |= {"final": {"top1": 0.8 / loss, "top5": 1.0, "loss": loss}, "ranks": [rank]}
        out.mkdir()
        write_run(out, RunRecord.model_validate(record | {"padding_overrun": self.overrun}))
        for part in (0.5, 1.0):
            values = {"samples": int(400 * part), "top1": 0.8 * part / loss, "loss": loss}
            append_metrics(out / "metrics.jsonl", wall_s=part * wall_s, **values)
        return 0

    def take(self, *names: str) -> list[tuple[str, ...]]:
        """Returns these options of the runs that were started since the last call."""
        started, self.started = self.started, []
        return [tuple(options.get(name) for name in names) for options in started]


@pytest.fixture(autouse=True)
def runs(monkeypatch, tmp_path) -> MadeUpRuns:
    runs = MadeUpRuns()
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("RANK", raising=False)
    monkeypatch.setattr(runner, "wait_command", runs)
    monkeypatch.setattr(command, "check_data_and_model", lambda settings: "")
    monkeypatch.setattr("lasgd.lab.compare.report._plot", lambda *_: None)
    return runs


def compare(options: str = "") -> int:
    return main(["compare", "--out", "out", *options.split()])


def row(label: str) -> list[str]:
    lines = Path("out/report.md").read_text(encoding="utf-8").splitlines()
    [line] = [line for line in lines if line.startswith(f"| {label} ")]
    return [cell.strip() for cell in line.split("|")[2:-1]]


def test_each_entry_runs_all_seeds_with_its_own_best_learning_rate(runs):
    assert compare("--lr-grid 0.05,0.1,0.2,0.4 --seeds 0,1") == 0
    started = runs.take("--algorithm", "--seed", "--lr")
    assert len(started) == 2 * 4 + 2, "the best trial is the run of the first seed"
    assert started[-2:] == [("lasgd", "1", "0.1"), ("sync_sgd", "1", "0.2")]
    assert row("lasgd")[:4] == ["0.1", "14.2 (9.5 to 19.0)", "4.00", "80.0 (80.0 to 80.0)"]
    assert row("sync_sgd")[2] == "1.00"
    assert len(read_json(Path("out/results.json"))["executed"]) == 10


def test_an_entry_that_misses_the_target_gets_no_speedup():
    assert compare("--algorithms lasgd:lr=0.4,sync_sgd:lr=0.2 --reference sync_sgd:lr=0.2") == 0
    assert row("lasgd:lr=0.4")[:3] == ["0.4", "reached by 0 of 1", "-"]


def test_the_report_warns_of_a_rate_at_the_end_of_the_grid_and_of_overlong_steps(runs, capsys):
    runs.overrun = 0.5
    assert compare("--lr-grid 0.05,0.1,0.2") == 0
    output = capsys.readouterr().out
    assert "rate of sync_sgd is at an end" in output and "rate of lasgd is" not in output
    assert "The times of lasgd are too long" in output


def test_a_synchronous_algorithm_is_tuned_once_and_virtual_trials_are_simulated(runs):
    options = "--algorithms sync_sgd --condition fast --condition slow --lr-grid 0.1,0.2"
    assert compare(f"{options} --tune virtual") == 0
    assert runs.take("command", "--condition", "--lr") == [
        ("simulate", "fast", "0.1"),
        ("simulate", "fast", "0.2"),
        ("train", "fast", "0.2"),
        ("train", "slow", "0.2"),
    ]


def test_alone_is_one_rank_with_the_step_time_of_a_rank_that_is_no_straggler(runs):
    assert compare("--algorithms alone --condition both") == 0
    assert runs.take("--algorithm", "--ranks", "--condition") == [("sync_sgd", "1", "step=100ms")]


def charts(output: str) -> list[list[str]]:
    """Returns the heading and the lines of each chart."""
    paragraphs = [text.strip("\n").splitlines() for text in output.split("\n\n")]
    return [lines for lines in paragraphs if lines and lines[0].startswith("Top-1 accuracy")]


def test_the_terminal_shows_accuracy_against_time_for_each_condition(capsys):
    assert compare("--lr-grid 0.1,0.2 --condition fast --condition slow --seeds 0,1") == 0
    fast, slow = charts(capsys.readouterr().out)
    assert fast[0].endswith("condition fast:  x lasgd   o sync_sgd")
    assert "condition slow" in slow[0] and slow[1:] == fast[1:]
    # Both curves end at 80 %. With the first seed, lasgd takes 10 s and sync_sgd 40 s.
    [top, *_] = [line for line in fast[1:] if "x" in line or "o" in line]
    origin = fast[1].index("┌")
    assert (top.rindex("x") - origin) / (top.rindex("o") - origin) == pytest.approx(0.25, abs=0.02)
    assert fast[-1].split()[-1] == "40.0"


def test_a_failed_run_has_no_curve(runs, capsys):
    runs.fails = lambda options: options["--algorithm"] == "lasgd"
    assert compare() == 1
    [chart] = charts(capsys.readouterr().out)
    assert chart[0].endswith(":  o sync_sgd")


def test_a_second_command_executes_only_failed_and_new_runs(runs, capsys):
    runs.fails = lambda options: options["--algorithm"] == "sync_sgd"
    assert compare() == 1
    assert "1 of 2 runs have failed" in capsys.readouterr().err
    assert row("sync_sgd") == ["-", "reached by 0 of 1", "-", "-", "-", "-"]
    runs.take()
    runs.fails = lambda options: False
    assert compare("--algorithms lasgd,sync_sgd,sgp") == 0
    assert runs.take("--algorithm") == [("sync_sgd",), ("sgp",)]


def test_a_failed_trial_is_not_chosen_and_an_entry_without_any_other_fails(runs):
    runs.fails = lambda options: options["--lr"] == "0.1" or options["--algorithm"] == "sync_sgd"
    assert compare("--lr-grid 0.1,0.2") == 1
    assert row("lasgd")[0] == "0.2"
    assert "every learning rate has failed" in Path("out/report.md").read_text(encoding="utf-8")


def test_runs_with_other_settings_are_never_reused(capsys):
    assert compare("--samples 4000") == 0
    assert compare("--samples 8000") == 2
    assert "other values of --samples" in capsys.readouterr().err


def test_a_folder_with_other_files_is_refused(capsys):
    Path("out").mkdir()
    Path("out/report.md").touch()
    assert compare() == 2
    assert "holds no comparison" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ("--algorithms lasdg", "Did you mean 'lasgd'?"),
        ("--algorithms lasgd,,sync_sgd", "'' is not known"),
        ("--algorithms lasgd:lr=abc", "entry 'lasgd:lr=abc': --lr: must be a valid number"),
        ("--algorithms lasgd:momntum=1", "Did you mean 'momentum'?"),
        ("--algorithms lasgd:samples=5", "--samples is the same for all entries"),
        ("--seeds a", "--seeds: --seed: must be a valid integer"),
        ("--lr-grid 0.1,0", "--lr-grid: --lr: must be greater than 0"),
        ("--tune virtual", "requires --lr-grid"),
        ("--tune virtual --lr-grid 0.1 --condition link=1mbit", "link=1mbit+step=100ms"),
        ("--target 90", "--target: must be less than or equal to 1"),
        ("--reference sync", "Did you mean 'sync_sgd'?"),
        ("--condition slw", "Did you mean 'slow'?"),
        ("--condition straggler=4:2x", "not among 4 ranks"),
    ],
)
def test_a_mistake_is_refused_before_anything_starts(runs, capsys, options, said):
    assert compare(options) == 2
    assert said in capsys.readouterr().err
    assert not runs.started and not Path("out").exists()


@pytest.mark.parametrize(("target", "seconds"), [(0.1, 1.0), (0.4, 2.0), (0.6, 3.0), (0.7, None)])
def test_the_time_to_a_target_is_interpolated_but_never_extrapolated(target, seconds):
    points = [(1.0, 0.2), (2.5, None), (3.0, 0.6)]
    metrics = [{"wall_s": wall_s, "top1": top1} for wall_s, top1 in points]
    assert first_crossing(metrics, target) == pytest.approx(seconds)
