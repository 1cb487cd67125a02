"""Two real `lasgd run` commands, whose exit codes and files must tell what has happened to the
model.
"""

import os
import re
import signal
from contextlib import ExitStack

import pytest
from safetensors.torch import load_file

from training_runs import Command, running, wait_until

pytestmark = pytest.mark.processes

SCRIPT = """
import os, signal, time, torch, lasgd

def reach(point):
    if f"{os.environ['LASGD_RANK']} {point}" in os.environ["FAILS"]:
        raise ValueError("no bananas")
    if f"{os.environ['LASGD_RANK']} {point}" in os.environ["IS_KILLED"]:
        signal.raise_signal(signal.SIGKILL)
    if f"{os.environ['LASGD_RANK']} {point}" in os.environ["HANGS"]:
        time.sleep(600)
    is_preempted = f"{os.environ['LASGD_RANK']} {point}" in os.environ["IS_PREEMPTED"]
    if is_preempted and os.environ.pop("ONCE", ""):
        os.kill(os.getppid(), signal.SIGTERM)

exec(os.environ["PREPARES"])
reach("import")
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
averaging = lasgd.attach(model, optimizer, seconds=600, batch_size=1)
reach("attach")
for step, x in enumerate(averaging.batches([torch.ones(1, 1)])):
    model(x).sum().backward()
    optimizer.step()
    time.sleep(0.01)
    if step >= 5:
        reach("training")
        if eval(os.environ["STOPS_IF"]):
            averaging.stop(final_average=True)
reach("end")
print("weight", model.weight.item())
if eval(os.environ["SAVES_IF"]):
    torch.save(model.state_dict(), f"final-{averaging.rank}.pt")
"""
IS_RANK_0_LOST = "0 not in averaging.runtime.run_state.members"
IS_IMPATIENT = """
from lasgd.elastic.lighthouse import client as lighthouse_client
lighthouse_client.OUTAGE_S = 0.5
lighthouse_client.MAX_OUTAGE_S = {}
"""
TRAINS_FOREVER = "step == 5 and print('training in', os.getpid())"


@pytest.fixture
def run(tmp_path):
    """Returns a function that runs ranks 0 and 1 on a machine each and returns the commands."""
    (tmp_path / "train.py").write_text(SCRIPT)
    defaults = {
        "FAILS": "",
        "IS_KILLED": "",
        "HANGS": "",
        "STOPS_IF": "True",
        "SAVES_IF": "averaging.is_leader",
    }
    defaults |= {"IS_PREEMPTED": "", "ONCE": "yes", "PREPARES": ""}
    defaults |= {"XDG_CACHE_HOME": str(tmp_path / "cache"), "TMPDIR": str(tmp_path)}
    with ExitStack() as stack:

        def start(options: str, environment: dict[str, str]) -> Command:
            words = ("run", "--elastic", *options.split(), "train.py")
            command = Command(
                *words, cwd=tmp_path, command=("-m", "lasgd"), **defaults | environment
            )
            return stack.enter_context(running(command))

        def run_both(**environment: str) -> tuple[Command, Command]:
            first = start(
                "--machines 2 --bind 127.0.0.1 --port 0 --invitation-file invitation", environment
            )
            wait_until(lambda: "starting rank 0" in first.out, "the first machine", 60)
            return first, start("--join invitation", environment)

        yield run_both


def models(tmp_path) -> list[str]:
    return [path.name for path in tmp_path.glob("*.pt")]


def assert_has_fallback_model(command: Command) -> None:
    [path] = re.findall(r"The model is in (\S+)", command.err)
    assert f"weight {load_file(path)['weight'].item()}" in command.out


@pytest.mark.parametrize("fails", ["0 attach, 1 attach", "1 import"])
@pytest.mark.slow
def test_both_commands_fail_and_end_if_no_rank_can_train(run, fails):
    for command in run(FAILS=fails):
        assert command.wait(60) == 1
        assert "no bananas" in command.err


def test_a_command_fails_with_its_script_although_the_next_leader_saves_the_model(run, tmp_path):
    first, second = run(FAILS="0 training", STOPS_IF=IS_RANK_0_LOST)
    assert (first.wait(), second.wait()) == (1, 0), first.err + second.err
    assert first.err.endswith("lasgd: the script of rank 0 failed: no bananas\n")
    assert models(tmp_path) == ["final-1.pt"]


@pytest.mark.slow
@pytest.mark.smoke
def test_a_script_that_saves_on_a_lost_rank_0_gets_its_model_and_a_warning(run):
    first, second = run(
        IS_KILLED="0 training", STOPS_IF=IS_RANK_0_LOST, SAVES_IF="averaging.rank == 0"
    )
    assert (first.wait(), second.wait()) == (0, 0), first.err + second.err
    assert "averaging.is_leader" in second.err
    assert_has_fallback_model(second)


@pytest.mark.slow
def test_a_leader_that_is_killed_after_training_fails_both_commands(run):
    first, second = run(IS_KILLED="0 end")
    assert (first.wait(), second.wait()) == (1, 1), first.err + second.err
    assert "the leader, rank 0, did not reach the end of its script" in second.err


@pytest.mark.slow
def test_a_machine_that_loses_the_leader_after_training_does_not_blame_its_script(run):
    first, second = run(HANGS="0 end")
    wait_until(lambda: "waiting for the leader's script" in second.out, "the notice", 60)
    first.close()
    assert second.wait(60) == 1, second.err
    assert "the connection to the leader, rank 0, was lost" in second.err


@pytest.mark.slow
def test_the_last_machine_to_be_preempted_saves_the_model_of_a_run_without_checkpoints(
    run, tmp_path
):
    stops_if = f"{IS_RANK_0_LOST} and reach('alone')"
    first, second = run(IS_PREEMPTED="0 training, 1 alone", STOPS_IF=stops_if)
    assert (first.wait(), second.wait()) == (0, 0), first.err + second.err
    assert "no rank is known" in second.err and "no rank is known" not in first.err
    [path] = tmp_path.glob("*.safetensors")
    assert path.name in second.err and load_file(path)["weight"].isfinite()


@pytest.mark.slow
def test_a_replacement_that_is_still_starting_when_the_run_has_ended_is_terminated(run, tmp_path):
    stops_if = "averaging.runtime.run_state.members == (0,) and os.path.exists('stop')"
    first, second = run(IS_KILLED="1 training", HANGS="2 import", STOPS_IF=stops_if)
    wait_until(lambda: "rank 2 replaces it" in second.err, "the replacement", 60)
    (tmp_path / "stop").touch()
    assert (first.wait(), second.wait()) == (0, 0), first.err + second.err
    assert models(tmp_path) == ["final-0.pt"]


@pytest.mark.parametrize(("is_preempted", "exit_code"), [(True, 0), (False, 1)])
@pytest.mark.slow
def test_a_machine_that_gives_up_on_a_lost_lighthouse_ends_and_succeeds_only_with_a_model(
    run, tmp_path, is_preempted, exit_code
):
    max_outage_s = 600 if is_preempted else 1
    first, second = run(STOPS_IF=TRAINS_FOREVER, PREPARES=IS_IMPATIENT.format(max_outage_s))
    wait_until(lambda: "training in" in second.out, "training", 60)
    first.close()
    if is_preempted:
        second.signal(signal.SIGTERM)
    assert second.wait(60) == exit_code, second.err
    if is_preempted:
        [path] = tmp_path.glob("*.safetensors")
        assert path.name in second.err and load_file(path)["weight"].isfinite()


@pytest.mark.slow
def test_a_rank_that_was_suspended_until_after_the_run_ends_when_it_returns(run, tmp_path):
    stops_if = f"{TRAINS_FOREVER} or averaging.runtime.run_state.members == (0,)"
    first, second = run(STOPS_IF=stops_if, PREPARES=IS_IMPATIENT.format(600))
    [pid] = wait_until(lambda: re.findall(r"training in (\d+)\n", second.out), "training", 60)
    os.kill(int(pid), signal.SIGSTOP)
    assert first.wait(60) == 0, first.err
    os.kill(int(pid), signal.SIGCONT)
    assert second.wait(60) == 0, second.err
    assert "the other machines have finished the training" in second.out
    assert models(tmp_path) == ["final-0.pt"]
