"""Checks each shell command in the documentation with the argument parser of its program."""

import re
import shlex
import shutil
import subprocess

import pytest
from documents import DOCUMENTS, ROOT, blocks, text_of

from lasgd.commands.app import app
from lasgd.commands.compare import ComparisonOptions, build_plan
from lasgd.commands.run import delimit_command
from lasgd.commands.validation import check_settings, check_simulation
from lasgd.errors import LasgdError
from lasgd.lab.recipe.settings import TrainSettings
from lasgd.launcher.ddp.placeholders import find_totals
from lasgd.system.extras import EXTRAS
from training_runs import Command, running

COMMANDS = [
    (block.document, block.line + number, line)
    for document in DOCUMENTS
    for block in blocks(document, "sh")
    for number, line in enumerate(block.text.splitlines())
    if line.strip()
]


def check_lasgd(arguments: list[str]) -> None:
    """Parses and validates the options as the command does, but starts nothing."""
    if arguments[0] == "run":
        tokens = ["run", *delimit_command(arguments[1:])]
        _, bound, _ = app.parse_args(tokens, exit_on_error=False, print_error=False)
        command = list(bound.args)
        options = bound.kwargs.get("options")
        if options and ":" in options.hosting.machines:
            assert find_totals(command) or options.any_world_size
        if command[0] not in ("train.py", "--"):  # the reader's own program
            check_script(command)
        return
    if arguments[-1] == "--help":
        app.parse_args([*arguments[:-1]], exit_on_error=False, print_error=False)
        return
    _, bound, _ = app.parse_args(arguments, exit_on_error=False, print_error=False)
    if arguments[0] == "simulate":
        check_simulation(bound.kwargs["settings"])
        return
    if arguments[0] == "compare":
        bound.arguments.pop("out", None)
        build_plan(**{"selection": ComparisonOptions()} | bound.kwargs)
        return
    if arguments[0] in ("watch", "predict", "evaluate"):
        return
    settings = bound.kwargs.get("settings") or TrainSettings()
    check_settings(settings)


def check_torchrun(arguments: list[str]) -> None:
    from torch.distributed.run import parse_args

    parsed = parse_args(arguments)
    if not parsed.module:
        if parsed.training_script != "train.py":  # the reader's own
            check_script([parsed.training_script, *parsed.training_script_args])
        return
    if parsed.training_script == "lasgd.ddp":
        assert parsed.training_script_args[0] in ("train.py", "-m")
        return
    assert parsed.training_script == "lasgd"
    if parsed.training_script_args[0] != "selftest":  # which has no run folder
        assert "--out" in parsed.training_script_args  # all ranks need the same
    check_lasgd(parsed.training_script_args)


def check_make(arguments: list[str]) -> None:
    if shutil.which("make") is None:
        pytest.skip("make is not installed")
    subprocess.run(
        ["make", "--dry-run", *arguments], cwd=ROOT, check=True, capture_output=True, timeout=30
    )


def check_script(arguments: list[str]) -> None:
    script, *options = arguments
    if "--" in options:  # what follows is for `lasgd train`
        options, others = options[: options.index("--")], options[options.index("--") + 1 :]
        check_lasgd(["train", *others])
    assert all(f'"{word}"' in text_of(script) for word in options if word.startswith("--"))


def check_python(arguments: list[str]) -> None:
    if arguments[0] != "-m":
        check_script(arguments)
        return
    assert arguments[:3] == ["-m", "pip", "install"]
    target = re.fullmatch(r"\.(?:\[([\w,]+)\])?", arguments[-1])
    assert target, f"{arguments[-1]} is not this project"
    assert set((target[1] or "all").split(",")) <= {*EXTRAS, "all", "test", "dev"}


def check_export(arguments: list[str]) -> None:
    # too short to be accepted if a reader copies it unchanged
    assert arguments == ["LASGD_SECRET=..."]


def check_slow_link(arguments: list[str]) -> None:
    mbit, program, *rest = arguments[2:] if arguments[0] == "--round-trip" else arguments
    assert mbit.isdigit()
    if program == "lasgd":
        check_lasgd(rest)
    else:  # the user's own program, which the script passes on
        check_lasgd(["run", "--", program, *rest])


def check_recipe(arguments: list[str]) -> None:
    """Checks what needs no scheduler: the recipes' names, and the arguments of the container."""
    for word in arguments:
        if word.endswith((".yaml", ".sh")):
            assert (ROOT / "examples" / "launch" / word).is_file()
    if arguments[0] == "run":
        check_lasgd(["run", *arguments[arguments.index("train") + 1 :]])


CHECKS = {
    **dict.fromkeys(("docker", "kubectl", "sbatch", "sky"), check_recipe),
    "examples/launch/slow_link.sh": check_slow_link,
    "export": check_export,
    "lasgd": check_lasgd,
    "torchrun": check_torchrun,
    "make": check_make,
    "python3": check_python,
}


@pytest.mark.parametrize(
    ("document", "line", "command"), COMMANDS, ids=[f"{d}:{n}" for d, n, _ in COMMANDS]
)
def test_a_command_shown_is_understood(document, line, command):
    program, *arguments = shlex.split(command, comments=True)
    assert program in CHECKS, f"{document}:{line}: there is no check for {program!r}"
    CHECKS[program](arguments)


def test_every_page_with_a_multi_host_command_sets_the_secret():
    multi_host = {
        document
        for document, _, command in COMMANDS
        if re.search(r"--nnodes|--join \S+:\d", command)
        and not re.search(r"lasgd\.ddp|lasgd selftest", command)  # DDP programs need no secret
    }
    assert multi_host <= {
        document for document, _, command in COMMANDS if "LASGD_SECRET=" in command
    }


def test_a_wrong_option_would_be_noticed():
    with pytest.raises(Exception, match="--sample"):
        check_lasgd(["train", "--sample", "4000"])
    with pytest.raises(LasgdError, match="straggle"):
        check_lasgd(["train", "--condition", "straggle=3:4x"])


def test_the_readme_is_short_and_shows_the_commands_that_need_no_data():
    shown = [
        shlex.split(command, comments=True)
        for document, _, command in COMMANDS
        if document == "README.md"
    ]
    assert all(["make", target] in shown for target in ("compare", "train", "test"))
    assert len(text_of("README.md").splitlines()) <= 100


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.smoke
def test_the_quick_run_of_the_guide_runs(tmp_path):
    """With fewer samples. `.ci/run` gives it all of them."""
    [command] = [command for _, _, command in COMMANDS if "--samples 4000" in command]
    command = command.replace("4000", "400").replace("runs/first", str(tmp_path / "run"))
    arguments = shlex.split(command, comments=True)[1:]
    with running(Command(*arguments, cwd=tmp_path, command=("-m", "lasgd"))) as run:
        assert run.wait() == 0, run.err
        assert f"results: {tmp_path / 'run'}" in run.out
    for name in (
        "run.json",
        "metrics.jsonl",
        "timeline.json.gz",
        "model.safetensors",
        "checkpoints",
    ):
        assert name in text_of("docs/how-to/monitoring.md")
        assert (tmp_path / "run" / name).exists()
