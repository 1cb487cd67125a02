"""TensorBoard and W&B as they are, without a network, and trackers of one's own."""

import sys

import pytest
import torch

from helpers import alone, small_model, train_step
from lasgd.errors import ConfigurationError


def train(**options) -> None:
    model = small_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with alone(model, optimizer, samples=4, **options) as averaging:
        averaging.log(loss=1.5)
        while not averaging.finished:
            train_step(model, optimizer, 0)


@pytest.mark.slow
def test_tensorboard_gets_the_runs_figures_and_what_was_logged(tmp_path):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    train(trackers=["tensorboard"], run=tmp_path)
    events = EventAccumulator(str(tmp_path / "tensorboard"))
    events.Reload()
    tags = {tag for kind in events.Tags().values() if isinstance(kind, list) for tag in kind}
    assert {"loss", "run/progress", "rank 0/local_steps"} <= tags


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # of what wandb imports
def test_wandb_works_offline(tmp_path, monkeypatch):
    monkeypatch.setenv("WANDB_MODE", "offline")
    monkeypatch.setenv("WANDB_SILENT", "true")
    train(trackers=["wandb"], run=tmp_path)
    [written] = (tmp_path / "wandb").glob("offline-run-*/*.wandb")
    assert written.stat().st_size > 0


class Own:
    """A tracker as a user would write it."""

    def __init__(self):
        self.seen, self.is_closed = [], False

    def log(self, numbers, samples):
        self.seen.append((samples, dict(numbers)))

    def close(self):
        self.is_closed = True


def test_a_custom_tracker_needs_two_methods(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    train(trackers=[own := Own()])
    assert own.is_closed and own.seen[-1][0] >= 4
    assert any(numbers.get("loss") == 1.5 for _, numbers in own.seen)
    assert not list(tmp_path.iterdir())


def test_a_failing_tracker_is_named_and_training_continues(caplog):
    class Full(Own):
        def log(self, numbers, samples):
            raise OSError("No space left on device")

    train(trackers=[Full()])
    [said] = caplog.messages
    assert (
        said == "the tracker Full has failed (OSError: No space left on device); training continues"
    )


@pytest.mark.parametrize(
    ("trackers", "said"),
    [
        (["tensorbord"], "tracker 'tensorbord' is not known.*Did you mean 'tensorboard'"),
        ("wandb", "should be a list, .*, got 'wandb'"),
        (None, "should be a list, .*, got None"),
        ([object()], "an object with log"),
    ],
)
def test_a_tracker_that_cannot_work_is_an_error_before_training(trackers, said):
    with pytest.raises(ConfigurationError, match=said):
        train(trackers=trackers)


@pytest.mark.parametrize("name", ["tensorboard", "wandb"])
def test_a_tracker_that_is_not_installed_says_what_to_install(monkeypatch, name):
    monkeypatch.setitem(sys.modules, name, None)
    with pytest.raises(ConfigurationError, match=rf"pip install '\.\[{name}\]'"):
        train(trackers=[name])
