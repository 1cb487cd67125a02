"""Numbers on their way from the training loop to files and trackers."""

import threading

import numpy as np
import pytest
import torch

from helpers import LIMIT_S, alone, small_model, train_step
from lasgd.errors import ConfigurationError
from lasgd.records import metrics_logger as module
from simulated_devices import on_devices


class ListSink:
    """An output that keeps its entries."""

    def __init__(self, error: Exception | None = None):
        self.entries, self.error, self.is_closed = [], error, False

    def add(self, entry):
        if self.error is not None:
            raise self.error
        self.entries.append(entry)

    def close(self):
        self.is_closed = True


@pytest.fixture
def rank():
    """A model with its optimizer, attached as the only rank."""
    model = small_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    averaging = alone(model, optimizer, samples=5)
    yield model, optimizer, averaging
    averaging.close()


def train(rank) -> None:
    model, optimizer, averaging = rank
    with averaging:
        while not averaging.finished:
            train_step(model, optimizer, 0)


def test_an_entry_has_the_means_of_what_was_logged_since_the_one_before(rank):
    *_, averaging = rank
    averaging.runtime.metrics_logger.add_sink(sink := ListSink())
    for loss in (torch.tensor(3.0, requires_grad=True), 1, np.float32(2.0)):
        averaging.log(loss=loss, lr=0.5)
    averaging.runtime.metrics_logger._write()
    averaging.log(loss=torch.tensor([8.0]))
    train(rank)
    averaging.close()
    assert [dict(entry.logged) for entry in sink.entries if entry.logged] == [
        {"loss": 2.0, "lr": 0.5},
        {"loss": 8.0},
    ]
    assert sink.is_closed and sink.entries[-1].stats.progress == 1.0


def test_each_evaluation_counts_by_itself_and_one_after_the_end_is_written_at_once(rank):
    *_, averaging = rank
    averaging.runtime.metrics_logger.add_sink(sink := ListSink())
    averaging.log(top1=0.25)
    averaging.log(top1=torch.tensor(0.5), val_loss=1.5)
    train(rank)
    averaging.close()
    averaging.log(top1=0.75)
    evaluations = [each for entry in sink.entries for each in entry.evaluations]
    assert [(each["top1"], each["loss"]) for each in evaluations] == [
        (0.25, None),
        (0.5, 1.5),
        (0.75, None),
    ]
    assert (
        evaluations[0]["samples"] == 0
        and evaluations[-1]["samples"] == averaging.runtime.run_state.samples
    )


@pytest.mark.parametrize(
    ("value", "message"),
    [
        ("0.5", "loss is '0.5'"),
        (None, "loss is None"),
        (torch.zeros(2), r"loss is a tensor of shape \(2,\)"),
    ],
)
def test_what_is_no_number_is_refused_at_once(rank, value, message):
    with pytest.raises(ConfigurationError, match=message):
        rank[-1].log(loss=value)


def test_a_sink_that_fails_is_noted_once_and_neither_training_nor_the_others_notice(rank):
    *_, averaging = rank
    averaging.runtime.metrics_logger.warn = (notes := []).append
    averaging.runtime.metrics_logger.add_sink(ListSink(OSError("No space left on device")))
    averaging.runtime.metrics_logger.add_sink(sink := ListSink())
    averaging.runtime.metrics_logger._write()
    averaging.runtime.metrics_logger._write()
    train(rank)
    averaging.close()
    assert notes == ["No space left on device; training continues"]
    assert len(sink.entries) >= 3


def test_an_error_without_a_message_is_reported_by_its_type(rank):
    *_, averaging = rank
    averaging.runtime.metrics_logger.warn = (notes := []).append
    averaging.runtime.metrics_logger.add_sink(ListSink(TimeoutError()))
    averaging.runtime.metrics_logger._write()
    assert notes == ["TimeoutError; training continues"]


@pytest.mark.slow
def test_a_sink_that_hangs_does_not_hold_the_training_up(rank, monkeypatch):
    monkeypatch.setattr(module, "LOG_INTERVAL_S", 0.0)
    monkeypatch.setattr(module, "CLOSE_TIMEOUT_S", 0.01)
    *_, averaging = rank
    is_there, is_running = threading.Event(), threading.Event()

    class Hung(ListSink):
        def add(self, entry):
            is_there.set()
            assert is_running.wait(LIMIT_S)

    averaging.runtime.metrics_logger.add_sink(Hung())
    averaging.start()
    assert is_there.wait(LIMIT_S)
    train(rank)
    averaging.close()
    assert averaging.finished and averaging.runtime.metrics_logger._thread.is_alive()
    is_running.set()
    averaging.runtime.metrics_logger._thread.join(LIMIT_S)


def test_without_sinks_and_logged_numbers_there_is_no_thread(rank):
    train(rank)
    assert rank[-1].runtime.metrics_logger._thread is None


@on_devices("cuda", "mps")
def test_a_device_tensor_is_logged_with_the_value_that_it_had_at_the_call(rank, device):
    *_, averaging = rank
    averaging.runtime.metrics_logger.add_sink(sink := ListSink())
    running_loss = torch.tensor(3.0, device=device)
    averaging.log(loss=running_loss)
    running_loss.zero_()
    averaging.close()
    assert [entry.logged for entry in sink.entries if entry.logged] == [{"loss": 3.0}]
