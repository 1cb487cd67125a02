"""Programs that do not know of lasgd, under `lasgd run` with real processes.

Each command stands for a machine. The main program trains until helpers have shared enough of its
steps, so no test depends on how soon they do.
"""

from __future__ import annotations

import json
import re
import signal
import subprocess
import sys
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

import pytest
import torch

import simulated_device
from simulated_devices import assert_used_without_hazards, needs_simulated_device
from training_runs import Command, running, wait_until

pytestmark = pytest.mark.processes
slow = pytest.mark.slow
smoke = pytest.mark.smoke

PROGRAMS = Path(__file__).parents[3] / "benchmarks" / "unchanged" / "programs"
SIZE = 320
SETUP = f"""
import itertools, json, os, sys, time, torch
from torch import nn
from torch.utils.data import *

setting = lambda name, default: type(default)(os.environ.get(name, default))
is_main = setting("MACHINE", "a") == "a"
torch.manual_seed(setting("DATA_SEED", 0))
x = torch.randn(setting("SIZE", {SIZE}), 4)
data = TensorDataset(x, x.sum(1, keepdim=True), torch.arange(len(x)))
loader = DataLoader(data, setting("BATCH", 16), shuffle=True)
width = setting("WIDTH", 8)
model = nn.Sequential(nn.Linear(4, width), nn.Tanh(), nn.Linear(width, 1))
optimizer = torch.optim.Adam(model.parameters(), lr=setting("LR", 0.02))
log = open("steps", "a", buffering=1)
epoch_number = shared_steps = 0

def note(**values):
    print(json.dumps(values), file=log)

def step(x, y, indices):
    global shared_steps
    nn.functional.mse_loss(model(x), y, reduction=setting("REDUCTION", "mean")).backward()
    time.sleep(0.08 * len(x) / setting("BATCH", 16))
    optimizer.step()
    optimizer.zero_grad()
    shared_steps += is_main and len(x) < setting("BATCH", 16)
    note(epoch=epoch_number, indices=indices.tolist())

def epoch(batches=None):
    global epoch_number
    model.train()
    for batch in loader if batches is None else batches:
        step(*batch)
    epoch_number += 1

def train(steps=20, each_epoch=epoch):
    goal = shared_steps + steps
    while shared_steps < goal and not os.path.exists("../stop"):
        each_epoch()

def note_loss():
    with torch.no_grad():
        note(loss=nn.functional.mse_loss(model(x), data.tensors[1]).item())
"""
UNTIL_STOPPED = "train(10**9)"


class Machines:
    """Starts `lasgd run` in one folder per machine. The first one is called "a"."""

    def __init__(self, folder: Path, stack: ExitStack):
        self.folder = folder
        self._stack = stack
        self.commands: list[Command] = []

    def write(self, body: str) -> None:
        (self.folder / "program.py").write_text(SETUP + body)

    def start(
        self, *words: str, options: str = "--machines 2", name: str = "", **environment: str
    ) -> Command:
        """Starts the first machine with these `options`, or joins it."""
        name = name or "abc"[len(self.commands)]
        (self.folder / name).mkdir(exist_ok=True)
        invitation = self.folder / "invitation"
        options = f"{options} --host 127.0.0.1 --port 0 --invitation-file"
        if name != "a":
            wait_until(invitation.exists, "the invitation")
            options = f"{environment.pop('OPTIONS', '')} --join"
        arguments = ["run", *options.split(), str(invitation), *(words or ["../program.py"])]
        environment |= {"XDG_CACHE_HOME": str(self.folder / "cache"), "MACHINE": name}
        command = Command(
            *arguments, cwd=self.folder / name, command=("-m", "lasgd"), **environment
        )
        self.commands.append(self._stack.enter_context(running(command)))
        return command

    def start_pair(self, body: str, options: str = "", both=None, **second: str) -> list[Command]:
        self.write(body)
        first = self.start(options=f"--machines 2 {options}", **both or {})
        return [first, self.start(**both or {}, **second)]

    def train(self, body: str, options: str = "", both=None, **second: str) -> None:
        """Runs the program on two machines, until both have succeeded."""
        self.start_pair(body, options, both, **second)
        self.wait_succeeded()

    def wait_succeeded(self) -> None:
        assert not any(command.wait() for command in self.commands), self.errors
        assert "Traceback" not in self.errors

    def stop(self) -> None:
        (self.folder / "stop").touch()

    def notes(self, name: str, key: str) -> list[dict]:
        path = self.folder / name / "steps"
        lines = path.read_text().split("\n")[:-1] if path.exists() else []
        return [note for note in map(json.loads, lines) if key in note]

    def values(self, name: str, key: str) -> list:
        return [note[key] for note in self.notes(name, key)]

    def sizes(self, name: str) -> list[int]:
        return list(map(len, self.values(name, "indices")))

    @property
    def errors(self) -> str:
        return "\n".join(command.err for command in self.commands)


@pytest.fixture
def machines(tmp_path):
    with ExitStack() as stack:
        yield Machines(tmp_path, stack)


def wait_output(command: Command, pattern: str) -> re.Match[str]:
    return wait_until(lambda: re.search(pattern, command.out + command.err), pattern)


def assert_each_sample_once(machines: Machines) -> None:
    """Checks the main program's steps, and the last epoch that the helper has completed."""
    steps = machines.notes("a", "indices")
    assert set(Counter(note["epoch"] for note in steps).values()) == {SIZE // 16}
    notes = steps + machines.notes("b", "indices")
    epoch = steps[-1]["epoch"] - 1
    indices = [index for note in notes if note["epoch"] == epoch for index in note["indices"]]
    assert sorted(indices) == list(range(SIZE))
    assert sum(len(note["indices"]) for note in steps if note["epoch"] == epoch) < SIZE


# The main program


def test_without_a_helper_the_program_computes_the_same_bits_and_keeps_its_exit_code(machines):
    machines.write(
        "model.insert(2, nn.Dropout()); epoch(); torch.save(model, 'model'); sys.exit(3)"
    )
    command = machines.start(options="")
    with running(Command("program.py", cwd=machines.folder, command=())) as plain:
        assert (plain.wait(), command.wait()) == (3, 3), command.err
    assert (machines.folder / "model").read_bytes() == (machines.folder / "a/model").read_bytes()
    assert command.err == ""


def test_the_end_says_that_no_time_was_saved_and_watch_shows_the_same(machines):
    machines.write("epoch(itertools.islice(loader, 3))")
    command = machines.start(options="")
    assert command.wait() == 0
    [line] = command.err.splitlines()
    assert "No time was saved, because no other machine has helped. Join one" in line
    cache = str(machines.folder / "cache")
    watch = Command("watch", cwd=machines.folder, command=("-m", "lasgd"), XDG_CACHE_HOME=cache)
    with running(watch):
        assert watch.wait() == 0 and watch.out.strip().endswith(line.removeprefix("lasgd: "))


@pytest.mark.parametrize(
    "loader",
    [
        "loader",
        pytest.param(
            "DataLoader(data, 16, shuffle=True, num_workers=2, persistent_workers=True)",
            marks=[slow, smoke],
        ),
        pytest.param(
            "DataLoader(data, batch_sampler=BatchSampler(RandomSampler(data), 16, False), "
            "num_workers=1)",
            marks=slow,
        ),
        pytest.param(
            "__import__('torchdata.stateful_dataloader').stateful_dataloader."
            "StatefulDataLoader(data, 16, shuffle=True)",
            marks=slow,
        ),
    ],
)
def test_two_machines_train_on_each_sample_once_in_the_steps_of_one(machines, loader):
    machines.train(f"loader = {loader}; train(1); epoch(); epoch(); epoch(); note_loss()")
    assert_each_sample_once(machines)
    assert machines.values("a", "loss")[0] < 0.5  # it starts at 4
    assert " is helping" in machines.errors


@slow
@smoke
def test_a_helper_steps_with_the_rate_of_the_main_program_whose_mean_holds_both_gradients(machines):
    # Each sample has a weight of its own, which moves only if some machine has trained on it.
    body = """
weights = nn.Parameter(torch.zeros(len(x)))
optimizer = torch.optim.SGD([weights], lr=setting("LR", 1.0))

def step(x, y, indices):
    global shared_steps
    weights[indices].mean().backward()
    time.sleep(0.005 * len(x))
    optimizer.step()
    optimizer.zero_grad()
    shared_steps += is_main and len(x) < 16

train(20)
before = weights.detach().clone()
for _ in range(4):
    epoch()
note(moved=(16 * (before - weights) / 4).tolist())
"""
    machines.train(body, LR="100")
    moved = torch.tensor(machines.values("a", "moved")[0])
    # One machine moves every weight by 1. The rounds that are under way add noise at both ends.
    assert moved.mean() == pytest.approx(1.0, abs=0.1) and moved.min() > 0.3


@slow
@smoke
def test_evaluations_see_all_data_and_weights_change_only_within_steps(machines):
    body = """
def each_epoch():
    epoch()
    before = [parameter.clone() for parameter in model.parameters()]
    model.eval()
    note(evaluated=sum(len(batch[0]) for batch in loader))
    model.train()
    with torch.no_grad():
        note(evaluated=sum(len(batch[0]) for batch in loader))
    note(evaluated=sum(len(batch[0]) for batch in DataLoader(Subset(data, range(len(x))), 16)))
    time.sleep(0.3)
    assert all(map(torch.equal, before, model.parameters()))

train(30, each_epoch)
"""
    machines.train(body)
    assert set(machines.values("a", "evaluated")) == {SIZE}


@slow
def test_a_pass_without_steps_that_looks_like_training_is_reported_and_later_ones_are_whole(
    machines,
):
    body = """
train()
for _ in range(2):
    note(evaluated=sum(len(batch[0]) for batch in loader))
"""
    machines.train(body)
    first, second = machines.values("a", "evaluated")
    assert second == SIZE
    assert first == SIZE or f"{SIZE - first} samples of this pass" in machines.errors


@slow
def test_a_pass_without_steps_that_precedes_the_helper_keeps_later_ones_whole(machines):
    body = """
def each_epoch():
    epoch()
    note(evaluated=sum(len(batch[0]) for batch in loader))

train(50, each_epoch)
"""
    machines.write(body)
    machines.start(options="")
    wait_until(lambda: machines.values("a", "evaluated"), "an evaluation")
    machines.start()
    machines.wait_succeeded()
    assert set(machines.values("a", "evaluated")) == {SIZE}


@slow
def test_a_program_that_repeats_divided_batches_is_warned(machines):
    body = """
loader = DataLoader(Subset(data, list(range(len(x))) * 5), 16)
epoch(itertools.islice(itertools.cycle(loader), 120))
"""
    machines.train(body)
    assert "as itertools.cycle does" in machines.commands[0].err


@slow
@smoke
def test_a_deleted_model_is_freed_when_the_program_creates_another_one(machines):
    body = """
train()
deleted = __import__("weakref").ref(model[0].weight)
del model, optimizer
nn.Linear(1, 1)
assert deleted() is None
"""
    machines.train(body)


@slow
def test_ctrl_c_reaches_the_program_as_usual(machines):
    machines.write("try: train(10**9)\nexcept KeyboardInterrupt: print('saved'); raise")
    command = machines.start(options="")
    wait_until(lambda: machines.sizes("a"), "a step")
    command.signal(signal.SIGINT)
    assert command.wait() == 130 and "saved" in command.out


# Helpers come and go


@slow
@smoke
def test_a_late_helper_catches_up_with_the_epoch_and_its_loss_returns_the_whole_batches(machines):
    machines.write(UNTIL_STOPPED + "; note_loss()")
    first = machines.start(options="")
    wait_until(lambda: len(machines.sizes("a")) > 45, "the third epoch")
    second = machines.start()
    wait_until(lambda: sum(size < 16 for size in machines.sizes("a")) > 25, "divided batches")
    second.close()
    wait_output(first, "has left, because its command was killed")
    wait_until(lambda: set(machines.sizes("a")[-8:]) == {16}, "whole batches")
    steps = len(machines.sizes("a"))
    wait_until(lambda: len(machines.sizes("a")) > steps + 5, "further steps")
    machines.stop()
    assert first.wait() == 0, first.err

    assert set(machines.sizes("a")[steps + 1 :]) == {16}
    helper_epochs = machines.values("b", "epoch")
    assert helper_epochs.count(1) == 1 and helper_epochs[-1] >= 3
    assert machines.values("a", "loss")[0] < 0.5


@slow
def test_a_late_helper_gets_the_second_moment_of_adam_and_only_real_batches(machines):
    # The gradients shrink a hundredfold, and only the samples of one bucket can be collated.
    body = """
class Buckets(Dataset):
    __len__ = lambda _: len(x)
    __getitem__ = lambda _, i: (*data[i], torch.zeros(i // 16))

loader = DataLoader(Buckets(), batch_sampler=torch.arange(len(x)).view(-1, 16).tolist())
if is_main:
    (100 * model(x).square().mean()).backward()
train(30, lambda: epoch(batch[:3] for batch in loader))
"""
    machines.write(body)
    machines.start(options="")
    wait_until(lambda: len(machines.sizes("a")) > 45, "the third epoch")
    machines.start(OPTIONS="--allow-differences")
    machines.wait_succeeded()
    assert "training without" not in machines.errors


@slow
def test_a_late_helper_catches_up_when_an_endless_loader_is_restarted(machines):
    body = """
class Endless:
    def __iter__(self):
        while True:
            yield from BatchSampler(RandomSampler(data), 16, False)

class Loader(DataLoader):
    __len__ = lambda _: 20

for count in (200, 10**9):
    loader = Loader(data, batch_sampler=Endless())
    batches = iter(loader)
    shared_steps = 0
    for _ in range(count):
        step(*next(batches))
        if count > 200 and shared_steps > 30:
            break
    epoch_number += 1
"""
    machines.write(body)
    machines.start(options="")
    wait_until(lambda: len(machines.sizes("a")) > 30, "some steps")
    machines.start()
    machines.wait_succeeded()
    assert machines.values("b", "epoch")[-1] == 1


@slow
@smoke
def test_a_helper_follows_a_write_that_only_the_main_program_makes(machines):
    body = """
model.register_buffer("mask", torch.zeros(3))
train()
if is_main:
    model[2].bias.data.add_(50)
    model.mask.fill_(7)
note(bias=model[2].bias.item(), mask=model.mask.sum().item())

def each_epoch():
    epoch()
    note(bias=model[2].bias.item(), mask=model.mask.sum().item())

train(50, each_epoch)
"""
    # The helper never leaves the first `train`, so it notes its weights in every step.
    watching = """
if not is_main:
    optimizer.register_step_post_hook(
        lambda *_: note(bias=model[2].bias.item(), mask=model.mask.sum().item())
    )
"""
    machines.train(watching + body)
    for name in "ab":
        last = machines.notes(name, "bias")[-1]
        assert 45 < last["bias"] < 52 and last["mask"] == 21


@slow
def test_weights_that_are_clamped_in_every_step_are_averaged_nevertheless(machines):
    body = """
unclamped = step

def step(*batch):
    unclamped(*batch)
    model[0].weight.data.clamp_(-0.1, 0.1)

train(60)
"""
    machines.train(body)
    assert "training without" not in machines.errors


@slow
def test_a_helper_follows_the_program_through_its_stages(machines):
    body = """
for half in range(2):
    loader = DataLoader(Subset(data, range(half, len(x), 2)), 16, shuffle=True)
    model[0].reset_parameters()
    optimizer = torch.optim.Adam(model.parameters(), lr=0.02)
    for _ in range(12):
        epoch()
"""
    machines.train(body)
    for half in range(2):
        notes = [note for note in machines.notes("b", "epoch") if note["epoch"] // 12 == half]
        assert {index % 2 for note in notes for index in note["indices"]} == {half}
    assert min(machines.sizes("a")[120:]) < 16


@slow
@smoke
@pytest.mark.parametrize(
    ("ending", "code", "message"),
    [("sys.exit(3)", 3, "failed with code 3"), ("os.kill(LAUNCHER, 9)", -9, "has not returned")],
)
def test_a_helper_fails_if_the_main_program_does(machines, ending, code, message):
    launcher = "int(os.environ['LASGD_SUPERVISOR_PID'])"
    first, second = machines.start_pair(
        f"train(1); {ending.replace('LAUNCHER', launcher)}; train()", OPTIONS="--wait 1"
    )
    assert (first.wait(), second.wait()) == (code, 1), machines.errors
    assert message in second.err
    first.wait_gone()
    second.wait_gone()


@slow
@smoke
def test_a_helper_waits_for_a_lost_main_program_and_rejoins_when_that_resumes(machines):
    body = """
if "--resume" in sys.argv:
    model.load_state_dict(torch.load("checkpoint"))
    train(1)
else:
    train(1)
    torch.save(model.state_dict(), "checkpoint")
    print("saved", flush=True)
    train(10**9)
"""
    first, second = machines.start_pair(body)
    wait_output(first, "saved")
    first.close()
    wait_output(second, "is lost. Waiting up to 2 min")
    resumed = machines.start("../program.py", "--resume", options="", name="a")
    assert (resumed.wait(), second.wait()) == (0, 0), machines.errors
    assert "its command lacks `--resume`" in resumed.err and " is helping" in resumed.err


@slow
def test_the_main_program_does_not_wait_for_a_machine_that_has_failed(machines):
    first, second = machines.start_pair("assert is_main; epoch()")
    assert (first.wait(), second.wait()) == (0, 1), machines.errors


# Helpers that stay out


@slow
@pytest.mark.parametrize(
    ("environment", "message"),
    [
        ({"SIZE": "304"}, "the data differs. The main program has 320 samples, and the helper 304"),
        pytest.param(
            {"DATA_SEED": "1"}, "The same indices and seed give another batch", marks=smoke
        ),
        ({"WIDTH": "9"}, "the model differs. The main program has Sequential with 49 parameters"),
    ],
)
def test_a_helper_that_differs_is_told_so_and_the_main_program_continues(
    machines, environment, message
):
    for command in machines.start_pair(UNTIL_STOPPED, **environment):
        wait_output(command, message)
    machines.stop()
    assert [command.wait() for command in machines.commands] == [0, 1]
    assert set(machines.sizes("a")) == {16}


AUGMENTED = """
class Noisy(Dataset):
    __len__ = lambda _: len(x)
    __getitem__ = lambda _, i: (x[i - setting("SHIFT", 0)] + 3 * torch.randn(4), *data[i][1:])

loader = DataLoader(Noisy(), 16, shuffle=True, num_workers=setting("WORKERS", 0))
"""


@slow
def test_augmentation_keeps_no_helper_out_whose_workers_draw_other_random_numbers(machines):
    machines.train(AUGMENTED + "train(1)", WORKERS="1")


@slow
def test_augmentation_does_not_hide_that_the_samples_are_in_another_order(machines):
    for command in machines.start_pair(AUGMENTED + UNTIL_STOPPED, SHIFT="1"):
        wait_output(command, "the data differs")


@slow
@pytest.mark.parametrize(
    ("edit", "code", "message"),
    [
        pytest.param(
            ("(model(x), y,", "(model(x), -y,"),
            1,
            "script has other .* another gradient",
            marks=smoke,
        ),
        (("epoch_number += 1", "epoch_number += 1; print('done')"), 0, "script has other contents"),
    ],
)
def test_an_edited_copy_is_named_on_both_machines_and_helps_only_if_it_computes_the_same(
    machines, edit, code, message
):
    machines.write("epoch(); epoch()")
    (machines.folder / "copy.py").write_text((SETUP + "epoch(); epoch()").replace(*edit))
    first, second = machines.start(), machines.start("../copy.py")
    assert (first.wait(), second.wait()) == (0, code), machines.errors
    assert re.search(message, first.err) and re.search(message, second.err)
    assert (set(machines.sizes("a")) == {16}) == bool(code)


@slow
def test_the_gradient_of_a_closure_shows_that_another_argument_is_harmless(machines):
    body = """
for inputs, y, _ in itertools.islice(loader, 5):
    optimizer.step(lambda: nn.functional.mse_loss(model(inputs), y).backward())
"""
    machines.write(body)
    first, _ = (machines.start("../program.py", "--out", name) for name in "ab")
    machines.wait_succeeded()
    assert "can help, although its command has `--out b` instead of `--out a`" in first.err


@slow
@pytest.mark.parametrize(
    ("fault", "message"),
    [
        ("nan", "its weights hold NaN or Inf"),
        pytest.param("huge_update", "times as large as the main program's", marks=smoke),
        ("malformed_message", "malformed message"),
        ("malformed_header", "malformed message"),
    ],
)
def test_a_helper_that_turns_bad_is_expelled_and_leaves_no_trace_in_the_model(
    machines, fault, message
):
    body = f"""
sys.path.append({str(PROGRAMS)!r})
import faults
steps = itertools.count()
optimizer.register_step_pre_hook(
    lambda *_: faults.inject(setting("FAULT", ""), next(steps), optimizer)
)
train(10**9, lambda: (epoch(), note_loss()))
"""
    first, second = machines.start_pair(body, FAULT=f"{fault} 20 0.9")
    assert second.wait() == 1 and re.search(f"cannot help, because .*{message}", second.err)
    machines.stop()
    assert first.wait() == 0 and "fault number 3" in first.err
    losses = machines.values("a", "loss")
    assert max(losses) == losses[0] and losses[-1] < 0.2


@slow
@smoke
def test_a_program_that_fails_on_smaller_batches_fails_only_on_the_helper(machines):
    # Like the Trainer of Transformers, it loads all batches of a step, and one more, in advance.
    body = """
model.insert(0, nn.Unflatten(0, (16,)))
batches = itertools.chain.from_iterable(itertools.repeat(loader))
loaded = [next(batches)]
while not os.path.exists("../stop"):
    loaded = [loaded[-1], *itertools.islice(batches, 4)]
    for inputs, *_ in loaded[:4]:
        model(inputs).mean().backward()
    time.sleep(0.05)
    optimizer.step()
"""
    first, second = machines.start_pair(body)
    wait_output(first, "add --whole-batches")
    machines.stop()
    assert (first.wait(), second.wait()) == (0, 1), machines.errors


@slow
def test_a_helper_stays_out_if_smaller_batches_are_not_faster(machines):
    body = "sleep = time.sleep; time.sleep = lambda seconds: sleep(0.12 - seconds); "
    first, _ = machines.start_pair(body + UNTIL_STOPPED)
    wait_output(first, r"hardly faster.*shorten the program's steps or epochs to \d+%")
    steps = len(machines.sizes("a"))
    wait_until(lambda: len(machines.sizes("a")) > steps + 5, "further steps")
    machines.stop()
    machines.wait_succeeded()
    assert set(machines.sizes("a")[steps + 1 :]) == {16}


@slow
def test_updates_that_bypass_step_are_reported_early_and_train_alone(machines):
    body = """
for step in range(40):
    nn.functional.mse_loss(model(x), data.tensors[1]).backward()
    for parameter in model.parameters():
        parameter.data -= 0.01 * parameter.grad
print("lasgd-test: the end", file=sys.stderr)
"""
    machines.write(body)
    command = machines.start()
    assert command.wait() == 0
    assert re.search(r"(?s)training alone, because .* step\(\).*the end", command.err)


@slow
def test_an_optimizer_that_cannot_be_averaged_trains_alone(machines):
    body = """
optimizer = torch.optim.LBFGS(model.parameters(), max_iter=1)
while not os.path.exists("../stop"):
    for inputs, y, _ in loader:
        optimizer.zero_grad()
        optimizer.step(lambda: model(inputs).square().mean().backward() or time.sleep(0.02) or 0.0)
"""
    first, _ = machines.start_pair(body)
    wait_output(first, "training without .*LBFGS")
    machines.stop()
    machines.wait_succeeded()


@slow
def test_the_user_is_told_if_batch_norm_gets_few_samples(machines):
    first, _ = machines.start_pair(f"model.insert(1, nn.BatchNorm1d(8)); {UNTIL_STOPPED}")
    wait_output(first, "BatchNorm now sees about 8 samples")
    machines.stop()
    machines.wait_succeeded()


# Whole batches


@slow
@smoke
def test_batches_of_one_sample_get_advice_and_helpers_begin_at_the_far_end(machines):
    body = """
loader = DataLoader(data, batch_sampler=list(torch.arange(len(x)).view(-1, 1).numpy()))
epoch(itertools.takewhile(lambda _: not os.path.exists("../stop"), loader))
"""
    first, _ = machines.start_pair(body, both={"BATCH": "1"})
    wait_output(
        first, r"too small to divide, so helpers add training.*to \d+%, and add --shortened"
    )
    machines.stop()
    machines.wait_succeeded()
    own = [index for [index] in machines.values("a", "indices")]
    helped = [index for [index] in machines.values("b", "indices")]
    assert own == list(range(len(own))) and helped[1:4] == [SIZE - 1, SIZE - 2, SIZE - 3]


@slow
def test_a_shortened_program_gets_a_higher_learning_rate(machines):
    # Adam moves a weight with a constant gradient by its learning rate.
    body = """
weight = nn.Parameter(torch.zeros(1))
optimizer = torch.optim.Adam([weight], lr=1.0)
for batch in itertools.chain.from_iterable(itertools.repeat(loader)):
    weight.sum().backward()
    time.sleep(0.06)
    optimizer.step()
    optimizer.zero_grad()
    note(weight=weight.item(), size=len(batch[0]), lr=optimizer.param_groups[0]["lr"])
    note(moment=optimizer.state[weight]["exp_avg_sq"].item())
    if os.path.exists("../stop"):
        break
"""
    first, _ = machines.start_pair(body, "--shortened")
    wait_output(first, "times as fast")
    wait_until(lambda: len(machines.values("b", "weight")) > 130, "the helper's steps")
    machines.stop()
    machines.wait_succeeded()
    weights = machines.values("a", "weight")
    assert 1.5 < (weights[-21] - weights[-1]) / 20 < 2.2  # 2^(1/2) x 2^(3/8)
    # The second moment approaches 1 at the rate of beta2, which should be squared.
    *_, before, after = machines.values("a", "moment")
    assert 0.9975 < (1 - after) / (1 - before) < 0.9985
    assert set(machines.values("a", "size")) == {16} and set(machines.values("a", "lr")) == {1.0}


@slow
@pytest.mark.parametrize(
    ("indices", "message"),
    [
        ("torch.randint(len(x), (16,))", "helpers add training"),
        ("torch.randint(len(x), (16,), generator=generator)", "helpers add training"),
        ("torch.arange(16) + 16 * (number % 20)", "the same batches as the main program"),
    ],
)
def test_without_a_loader_a_helper_takes_part_only_with_batches_of_its_own(
    machines, indices, message
):
    body = f"""
generator = torch.Generator().manual_seed(1)
for number in itertools.count():
    step(*data[{indices}])
    if os.path.exists("../stop"):
        break
"""
    first, second = machines.start_pair(body)
    wait_output(first, message)
    machines.stop()
    assert (first.wait(), second.wait()) == (0, int("the same" in message)), machines.errors


# Kinds of programs


@slow
@pytest.mark.parametrize("reduction", ["mean", "sum"])
def test_with_sgd_a_summed_loss_moves_the_weights_as_far_as_on_one_machine(machines, reduction):
    body = f"""
weight = nn.Parameter(torch.zeros(1))
optimizer = torch.optim.SGD([weight], lr=1.0)

def step(x, y, indices):
    global shared_steps
    (weight + 1e5).expand(len(x)).{reduction}().backward()
    time.sleep(0.005 * len(x))
    optimizer.step()
    optimizer.zero_grad()
    shared_steps += is_main and len(x) < 16

train(10)
before = weight.item()
epoch()
note(moved=(before - weight.item()) / len(loader))
"""
    machines.train(body)
    expected = {"mean": 1, "sum": 16}[reduction]
    assert machines.values("a", "moved")[0] == pytest.approx(expected, rel=0.2)


@slow
@smoke
@pytest.mark.parametrize(
    "body",
    [
        pytest.param(
            """
model.insert(1, nn.BatchNorm1d(8))
critic = nn.Linear(1, 1)
optimizers = [torch.optim.Adam(each.parameters()) for each in (critic, model)]

def update(x):
    fake = model(x)
    critic(fake.detach()).square().mean().backward()
    optimizers[0].step()
    critic(fake).square().mean().backward()
    optimizers[1].step()
""",
            id="a graph that outlives a step",
        ),
        pytest.param(
            """
optimizers = {parameter: torch.optim.Adam([parameter]) for parameter in model.parameters()}
for parameter in optimizers:
    parameter.register_post_accumulate_grad_hook(lambda each: optimizers[each].step())

def update(x):
    model(x).square().mean().backward()
""",
            id="steps within the backward pass",
        ),
    ],
)
def test_no_correction_disturbs_a_backward_pass(machines, body):
    loop = """
def step(x, y, indices):
    global shared_steps
    update(x)
    time.sleep(0.005 * len(x))
    shared_steps += is_main and len(x) < 16

train(30)
"""
    machines.train(body + loop)
    assert "training without" not in machines.errors


@slow
def test_a_compiled_model_is_helped(machines):
    machines.train("model = torch.compile(model, backend='aot_eager'); train(30); note_loss()")
    assert machines.values("a", "loss")[0] < 1 and "recompile_limit" not in machines.errors


@slow
@needs_simulated_device
def test_an_mps_machine_helps_a_cuda_machine(machines):
    body = """
device = torch.accelerator.current_accelerator()
model.to(device)
train(30, lambda: epoch((inputs.to(device), y.to(device), i) for inputs, y, i in loader))
note(loss=nn.functional.mse_loss(model(x.to(device)).cpu(), data.tensors[1]).item())
"""
    log_file = machines.folder / "devices"
    machines.write(body)
    for kind, rounding in (("cuda", "other"), ("mps", "flushing")):
        machines.start(**simulated_device.environment(kind, rounding=rounding, log_file=log_file))
    machines.wait_succeeded()
    assert machines.values("a", "loss")[0] < 1 and "training without" not in machines.errors
    assert_used_without_hazards(log_file, "cuda", "mps")


@slow
@pytest.mark.parametrize(
    "program",
    [
        "accelerate_loop.py",
        "transformers_peft.py",
        pytest.param("lightning_trainer.py", marks=smoke),
    ],
)
def test_a_framework_is_helped(machines, program):
    words = ["--", sys.executable, str(PROGRAMS / program), "--samples=1280", "--epochs=3"]
    for _ in range(2):
        machines.start(*words, "--batch-size=32", "--step-s=0.1")
    machines.wait_succeeded()
    assert " is helping" in machines.errors


@slow
@smoke
def test_a_second_rank_of_a_machine_helps_and_writes_no_file(machines):
    machines.write("is_main = sys.argv[1] == '0'; train(); torch.save(is_main, 'model')")
    machines.start("../program.py", "{rank}", options="--ranks 2")
    machines.wait_succeeded()
    assert set(Counter(machines.values("a", "epoch")).values()) == {SIZE // 16}
    assert torch.load(machines.folder / "a" / "model") is True


# Bad input


@pytest.mark.parametrize(
    ("body", "message"),
    [
        ("torch.distributed.init_process_group('gloo')", "starts its own distributed training"),
        pytest.param("nn.parallel.DistributedDataParallel(model)", "for a single GPU", marks=slow),
        pytest.param(
            "type('Engine', (nn.Module,), {'__module__': 'deepspeed.runtime'})()",
            "uses DeepSpeed",
            marks=slow,
        ),
    ],
)
def test_a_program_that_is_distributed_itself_gets_one_error_with_the_remedy(
    machines, body, message
):
    machines.write(body)
    command = machines.start()
    assert command.wait() == 1
    assert message in command.err and "Traceback" not in command.err


@slow
def test_a_hidden_call_of_attach_needs_an_option(machines):
    body = """
attach = __import__("lasgd").attach
epoch(attach(model, optimizer, samples=64, batch_size=16).batches(loader))
"""
    machines.write(body)
    words = "--", "env", sys.executable, "../program.py"
    command = machines.start(*words, options="")
    assert command.wait() == 1 and "lasgd run --attach" in command.err
    machines.commands.clear()
    assert machines.start(*words, options="--attach").wait() == 0, machines.errors


@slow
def test_a_python_without_lasgd_fails_when_it_imports_torch(machines):
    bare = machines.folder / "bare"
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", bare], check=True, timeout=60)
    command = machines.start("--", str(bare / "bin/python"), "-c", "import torch", PYTHONPATH="")
    assert command.wait() == 1
    assert "cannot import lasgd. Install lasgd into that environment" in command.err
