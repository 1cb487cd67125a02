"""`attach(run=...)`: the same script saves and resumes, with any number of ranks and on separate
disks.
"""

import threading
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import lasgd
from attach_options import attach_arguments
from helpers import LIMIT_S, alone, raise_any, slow, small_model, train_step, values, wait_all
from lasgd.elastic.checkpoint import saving, transfer
from lasgd.elastic.checkpoint.file_format import read_newest
from lasgd.records.folder.versions import find_checkpoints
from scripted_network import ScriptedNetwork
from simulated_devices import also_on_devices

N = 400
DATA = torch.arange(N)


@dataclass
class Result:
    start_samples: int
    start_weights: torch.Tensor
    start_steps: int  # as the registered dict, the scheduler and the optimizer count them
    seen: list[int] = field(default_factory=list)


def launch(
    folders: list[Path],
    stop_at: int | None = None,
    make_model=small_model,
    **options,
):
    """Runs the same script on one rank per folder, until all together have trained on `stop_at`
    samples.
    """
    n = len(folders)
    network, models = ScriptedNetwork(n, deliver_at_once=True), [make_model() for _ in folders]

    def rank(r: int) -> Result:
        model, stats = models[r], {"steps": 0}
        optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
        loader = DataLoader(DATA, 8, sampler=lasgd.ElasticSampler(DATA))
        arguments = attach_arguments(
            samples=N, batch_size=8, timeout_s=LIMIT_S, checkpoints=0, **options
        )
        with lasgd.attach(
            model, optimizer, run=folders[r], group=network.group(r), **arguments
        ) as averaging:
            scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 0.1, total_iters=1000)
            averaging.register_state(scheduler=scheduler, stats=stats)
            assert (
                scheduler.last_epoch
                == stats["steps"]
                == int(optimizer.state[model[0].bias].get("step", 0))
            )
            assert optimizer.param_groups[0]["lr"] == pytest.approx(
                0.001 + 0.009 * stats["steps"] / 1000
            )
            result = Result(averaging.runtime.run_state.samples, values(model), stats["steps"])
            for numbers in averaging.batches(loader):
                train_step(model, optimizer, seed=r)
                scheduler.step()
                result.seen += numbers.tolist()
                stats["steps"] += 1
                if stop_at and len(result.seen) * n + result.start_samples >= stop_at:
                    averaging.stop()
                    assert averaging.runtime.communicator.ended.wait(LIMIT_S)
        return result

    return wait_all([lambda r=r: rank(r) for r in range(n)])


def seen(*launches) -> Counter[int]:
    return Counter(
        number for results in launches for result in raise_any(results) for number in result.seen
    )


def files(folder: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in find_checkpoints(folder / "checkpoints")}


def newest(folder: Path):
    checkpoint, problems = read_newest(folder / "checkpoints")
    assert not problems
    return checkpoint


@pytest.fixture
def disks(tmp_path) -> list[Path]:
    return [tmp_path / name for name in "abc"]


@also_on_devices(after=["cb"])
@pytest.mark.parametrize("after", ["b", "ba", "cb", *map(slow, ["a", "aa", "ab", "abc"])])
def test_all_ranks_resume_from_the_newest_checkpoint_on_any_machines(tmp_path, after):
    first = raise_any(launch([tmp_path / "a", tmp_path / "b"], stop_at=100, wire="int8"))
    saved = [newest(tmp_path / disk) for disk in after if disk != "c"]
    checkpoint = max(saved, key=lambda each: (each.contents.samples, each.checksum))
    weights = torch.cat([tensor.flatten() for tensor in checkpoint.states["model"].values()])
    samples = checkpoint.contents.samples
    steps = checkpoint.states["stats"]["steps"]
    del saved, checkpoint  # Windows does not delete a file that is mapped

    second = raise_any(launch([tmp_path / disk for disk in after], wire="int8"))
    assert 0 < samples <= seen(first).total()
    for result in second:
        assert (result.start_samples, result.start_steps) == (samples, steps)
        assert torch.equal(result.start_weights, weights)
    assert seen(first, second).keys() == set(range(N))
    assert not list(tmp_path.rglob(".received-*"))


def test_ranks_that_share_a_folder_write_one_file_and_receive_none(tmp_path, monkeypatch):
    raise_any(launch([tmp_path] * 2, stop_at=100))
    assert len(files(tmp_path)) == 1
    monkeypatch.setattr(transfer, "wait_broadcast", None)
    assert all(result.start_samples for result in raise_any(launch([tmp_path] * 3)))


def test_a_damaged_checkpoint_is_skipped_with_a_warning(tmp_path, caplog):
    [first] = raise_any(launch([tmp_path], stop_at=40))
    raise_any(launch([tmp_path], stop_at=200))
    damaged = max(files(tmp_path))
    damaged.write_bytes(b"damaged")
    [resumed] = raise_any(launch([tmp_path]))
    assert resumed.start_samples == len(first.seen)
    assert f"{damaged} cannot be read" in caplog.text


@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
def test_the_checkpoint_with_the_most_samples_wins(disks, order):
    raise_any(launch(disks[:1], stop_at=20))
    raise_any(launch(disks[:1], stop_at=40))
    [longest] = raise_any(launch(disks[1:2], stop_at=200))
    before = files(disks[0])
    resumed = raise_any(launch([disks[index] for index in order], stop_at=220))
    assert [result.start_samples for result in resumed] == [len(longest.seen)] * 2
    assert all(path.read_bytes() == content for path, content in before.items() if path.exists())


def wider_model() -> nn.Module:
    return nn.Sequential(nn.Linear(4, 7), nn.Tanh(), nn.Linear(7, 2))


@pytest.mark.parametrize("ranks", [1, 2])
@pytest.mark.parametrize(
    "problem, words",
    [("model", "another model"), ("cut", "cannot be read")],
)
def test_a_checkpoint_that_cannot_be_used_gets_an_error_on_all_ranks_and_stays(
    disks, ranks, problem, words
):
    raise_any(launch(disks[:1], stop_at=20))
    [path] = files(disks[0])
    if problem == "cut":
        path.write_bytes(path.read_bytes()[:-100])
    before = files(disks[0])
    for error in launch(
        disks[:ranks], make_model=wider_model if problem == "model" else small_model
    ):
        with pytest.raises(lasgd.ConfigurationError, match=words):
            raise error
    assert before and files(disks[0]) == before


class Loop:
    """One rank in a loop without `batches`, whose test sets the progress of the run."""

    def __init__(self, folder: Path, model: nn.Module | None = None, **options):
        self.folder = folder
        self.model = model or small_model()
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.01, momentum=0.9)
        self.averaging = alone(self.model, self.optimizer, samples=1000, run=folder, **options)
        components = self.averaging.runtime.components
        [self.saver] = [each for each in components if isinstance(each, saving.CheckpointSaver)]

    def reach(self, samples: int, elapsed_s: float = 0.0, waits: bool = True) -> None:
        """Ends an iteration at this progress. No round runs, because no step is taken."""
        run_state = self.averaging.runtime.run_state
        run_state.samples = samples
        run_state.elapsed_s = elapsed_s
        self.saver._after_iteration()
        if waits:
            self.saver._wait_written()

    @property
    def saved(self) -> list[int]:
        return [int(path.stem) for path in files(self.folder)]


@pytest.fixture
def start(tmp_path):
    loops = []

    def attach(**options) -> Loop:
        loops.append(Loop(tmp_path, **options))
        return loops[-1]

    yield attach
    for loop in loops:
        loop.averaging.close()


def test_a_checkpoint_is_saved_after_each_interval_of_the_budget(start):
    loop = start(checkpoints=4)
    for samples in (249, 250, 499, 510, 749):
        loop.reach(samples)
    assert loop.saved == [250, 510]


def test_timed_checkpoints_are_more_frequent_early_in_the_run(start):
    loop = start(checkpoints=0, checkpoint_every_s=100)
    saved = set()
    for second in range(330):
        loop.reach(samples=second, elapsed_s=second)
        saved.update(loop.saved)
    assert sorted(saved) == [15, 30, 60, 120, 220, 320]


def test_a_busy_disk_neither_blocks_training_nor_sees_later_steps(start, monkeypatch):
    may_write = threading.Event()
    write = saving.write_checkpoint

    def write_slowly(*arguments) -> None:
        assert may_write.wait(LIMIT_S)
        write(*arguments)

    monkeypatch.setattr(saving, "write_checkpoint", write_slowly)
    loop = start()
    bias = loop.model[0].bias.detach().clone()
    loop.reach(100, waits=False)
    loop.model[0].bias.data += 1
    loop.reach(200, waits=False)
    may_write.set()
    loop.saver._wait_written()
    assert torch.equal(newest(loop.folder).states["model"]["0.bias"], bias)
    loop.reach(201)  # the second one has stayed due
    assert loop.saved == [100, 201]


def test_weights_with_nan_cost_no_checkpoint_but_an_infinite_mask_is_saved(start, caplog):
    model = small_model()
    model.register_buffer("mask", torch.tensor([0.0, -torch.inf]))
    loop = start(model=model)
    loop.reach(100)
    model[0].bias.data[0] = torch.nan
    for samples in (200, 300):
        loop.reach(samples)
    assert loop.saved == [100] and "model/0.bias holds NaN or Inf" in caplog.text


def test_a_state_that_cannot_be_saved_is_refused_when_it_is_registered(start):
    averaging = start().averaging
    with pytest.raises(lasgd.ConfigurationError, match="cannot hold stats/seen, which has the"):
        averaging.register_state(stats={"seen": set()})
    with pytest.raises(lasgd.ConfigurationError, match="needs the methods state_dict"):
        averaging.register_state(best=0.5)
    with pytest.raises(lasgd.ConfigurationError, match="'model' is already used"):
        averaging.register_state(model={})


def test_a_state_that_goes_bad_later_costs_neither_the_run_nor_a_checkpoint(start, caplog):
    loop = start()
    stats = {}
    loop.averaging.register_state(stats=stats)
    loop.reach(100)
    stats["seen"] = set()
    loop.reach(200)
    assert loop.saved == [100] and "cannot hold stats/seen" in caplog.text
    with pytest.raises(lasgd.ConfigurationError, match="before the first step"):
        loop.averaging.register_state(late={})


def test_a_machine_with_other_kernels_resumes_with_the_saved_loss_scale(tmp_path):
    def train(is_fused: bool, init_scale: float):
        model = nn.Conv2d(2, 3, 2).to(memory_format=torch.channels_last)
        optimizer = torch.optim.AdamW(model.parameters(), fused=is_fused)
        scaler = torch.GradScaler("cpu", init_scale=init_scale)
        with alone(model, optimizer, run=tmp_path) as averaging:
            averaging.register_state(scaler=scaler)
            model(torch.ones(1, 2, 2, 2)).sum().backward()
            optimizer.step()
            averaging.stop()
        return optimizer.param_groups[0]["fused"], optimizer.state[model.weight], scaler

    train(is_fused=False, init_scale=8.0)
    is_fused, state, scaler = train(is_fused=True, init_scale=2.0)
    assert (is_fused, state["step"], scaler.get_scale()) == (True, 2, 8.0)
    assert state["exp_avg"].is_contiguous(memory_format=torch.channels_last)


def test_a_run_that_is_stopped_within_an_epoch_resumes_within_it(tmp_path):
    def train(stopped_epoch: int | None) -> list[int]:
        model = small_model()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        loader = DataLoader(DATA, 8, sampler=lasgd.ElasticSampler(DATA))
        epochs = []
        with alone(model, optimizer, samples=3 * N, batch_size=8, run=tmp_path) as averaging:
            for epoch in averaging.epochs(3):
                epochs.append(epoch)
                for _ in averaging.batches(loader):
                    train_step(model, optimizer, seed=0)
                    if epoch == stopped_epoch:
                        averaging.stop()
                        assert averaging.runtime.communicator.ended.wait(LIMIT_S)
        return epochs

    assert (train(stopped_epoch=1), train(stopped_epoch=None)) == ([0, 1], [1, 2])


def test_a_checkpoint_that_is_larger_than_the_free_memory_is_not_received(disks, monkeypatch):
    raise_any(launch(disks[:1], stop_at=20))
    monkeypatch.setattr(transfer, "available_memory_bytes", lambda: 100)
    _, error = launch(disks[:2])
    assert isinstance(error, lasgd.ConfigurationError) and "Copy it to" in str(error)


def test_a_scheduler_that_is_not_registered_is_reported(tmp_path, caplog):
    model = small_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    with alone(model, optimizer, samples=2, run=tmp_path) as averaging:
        torch.optim.lr_scheduler.StepLR(optimizer, 1)
        for seed in averaging.batches([0]):
            train_step(model, optimizer, seed)
    assert caplog.text.count("averaging.register_state(scheduler=scheduler)") == 1


def test_a_run_stopped_in_the_last_step_of_an_epoch_resumes_with_its_scheduler_and_no_warning(
    tmp_path,
):
    def train(stops):
        model = small_model()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1)
        with alone(model, optimizer, samples=10_000, run=tmp_path) as averaging:
            averaging.register_state(scheduler=scheduler)
            if not stops:
                scheduler.step()  # the end of the epoch, which the checkpoint precedes
            train_step(model, optimizer, 0)
            averaging.stop()
        return scheduler.last_epoch

    assert (train(stops=True), train(stops=False)) == (0, 1)


def test_a_resumed_run_does_not_repeat_the_random_numbers_of_its_start(tmp_path):
    def first_numbers(folder: Path) -> list[float]:
        model = small_model()
        optimizer = torch.optim.SGD(model.parameters())
        with alone(model, optimizer, run=folder) as averaging:
            numbers = torch.rand(4).tolist()
            train_step(model, optimizer, seed=0)
            averaging.stop()
        return numbers

    numbers = first_numbers(tmp_path / "a")
    assert first_numbers(tmp_path / "b") == numbers != first_numbers(tmp_path / "a")


@also_on_devices()
def test_a_script_that_adds_a_parameter_group_during_the_run_resumes(tmp_path, caplog):
    def launch_unfreezing(stops: bool) -> list[torch.Tensor]:
        network = ScriptedNetwork(2, deliver_at_once=True)
        models = [small_model() for _ in range(2)]

        def rank(r: int) -> torch.Tensor:
            model = models[r]
            optimizer = torch.optim.AdamW(model[2].parameters(), lr=0.01)
            arguments = {
                "samples": 10**9,
                "batch_size": 1,
                "run": tmp_path / str(r),
                "group": network.group(r),
            }
            with lasgd.attach(model, optimizer, **arguments) as averaging:
                assert bool(optimizer.state) != stops
                optimizer.add_param_group({"params": model[0].parameters()})
                last_round = averaging.runtime.run_state.round + 10
                for seed in averaging.batches([r]):
                    train_step(model, optimizer, seed)
                    if averaging.runtime.run_state.round >= last_round:
                        averaging.stop(final_average=not stops)
            return values(model)

        return raise_any(wait_all([lambda: rank(0), lambda: rank(1)]))

    launch_unfreezing(stops=True)
    assert torch.equal(*launch_unfreezing(stops=False))
    assert "optimizer had more parameter groups in the checkpoint" in caplog.text


def stop_at_once(folder: Path, model: nn.Module, **objects) -> None:
    with alone(model, torch.optim.SGD(model.parameters()), run=folder) as averaging:
        averaging.register_state(**objects)
        averaging.stop()


def test_a_layer_that_checks_its_version_resumes(tmp_path):
    versions = []
    for _ in range(2):
        model = nn.BatchNorm1d(2)
        model.register_load_state_dict_pre_hook(lambda *args: versions.append(args[3]["version"]))
        stop_at_once(tmp_path, model)
    assert versions == [model._version]


def test_resuming_with_the_state_of_a_rank_that_joined_late_is_reported(start, tmp_path, caplog):
    loop = start()
    loop.averaging.register_state(ema={})
    loop.averaging.runtime.has_joined = True
    loop.reach(100)
    loop.averaging.close()
    resumed = start()
    resumed.averaging.register_state(ema={})
    resumed.reach(200)
    resumed.averaging.close()
    stop_at_once(tmp_path, small_model(), ema={})
    assert caplog.text.count("ema: restored from a rank that had joined the run late") == 2


def test_resuming_with_another_learning_rate_is_reported(tmp_path, caplog):
    for lr in (0.1, 0.1, 0.2):
        assert "the script sets" not in caplog.text
        model = small_model()
        with alone(model, torch.optim.SGD(model.parameters(), lr=lr), run=tmp_path) as averaging:
            averaging.stop()
    assert "sets lr=0.2, but the resumed run began with lr=0.1" in caplog.text
