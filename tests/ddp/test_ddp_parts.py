"""The decisions of the DDP wrapper that need no second rank."""

import os
import re
import subprocess
import sys
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest
import torch
from torch.nn.utils import prune
from torch.utils.checkpoint import checkpoint

import lasgd
from lasgd.averaging.averager import AveragerStats
from lasgd.averaging.interface.status import Health
from lasgd.averaging.model.recovery import PersistenceTest
from lasgd.ddp.checks.unlike_data import GradientComparison
from lasgd.ddp.choice.decision import Choice
from lasgd.ddp.choice.iteration_timer import IterationTimer
from lasgd.ddp.choice.safe_state import SafeChoice
from lasgd.ddp.interception import program_calls
from lasgd.ddp.ranks.cluster import Cluster
from lasgd.ddp.ranks.handshake import AllReduceCost
from lasgd.ddp.ranks.link_share import LinkShare
from lasgd.ddp.ranks.reports import IterationTimes, Overheads, Resumed, Status, find_disagreement
from lasgd.ddp.reporting.monitor import Monitor
from lasgd.ddp.states.equalizing import wait_mean
from lasgd.ddp.training.timing import Timing
from lasgd.ddp.wrappers import modes
from lasgd.ddp.wrappers.this_process import PROCESS


def test_a_missing_process_group_is_explained():
    with pytest.raises(lasgd.ConfigurationError, match="init_process_group first"):
        lasgd.DistributedDataParallel(torch.nn.Linear(1, 1))


@pytest.mark.parametrize(("measured", "expected"), [(1e5, 1e6), (1e7, 1e7)])
def test_a_link_that_has_proved_faster_never_counts_as_slower(measured, expected):
    run, choice = mock.Mock(), Choice()
    run.cluster = SimpleNamespace(cost=AllReduceCost(0.0, 1e6), leaders=[0, 1])
    choice.wait_s = run.monitor.totals.step_s = 1.0
    model = mock.Mock(gradient_bytes=10**6)
    model.handshake.wait_cost.return_value = AllReduceCost(0.0, measured)
    Timing(run, choice, SafeChoice()).wait_link_measured(model)
    assert run.cluster.cost.bytes_per_s == expected
    assert choice.wait_s == pytest.approx(1e6 / expected)


def test_a_misspelled_mode_is_refused(monkeypatch):
    monkeypatch.setenv("LASGD_DDP", "average")
    with pytest.raises(lasgd.ConfigurationError, match="averaging"):
        lasgd.DistributedDataParallel(torch.nn.Linear(1, 1))


def test_there_are_no_statistics_without_a_run_and_the_mean_model_is_a_copy():
    assert lasgd.stats() == {}
    model = torch.nn.Linear(1, 1)
    prune.identity(model, "bias")  # which keeps the result of a computation
    mean = lasgd.mean_model(model)
    assert mean.weight is not model.weight and mean.weight == model.weight and not mean.training


@pytest.mark.parametrize(
    ("first", "second", "differ"),
    [
        ((50, True, 0.1), (0, False, 0.1), True),
        ((5000, True, 0.1), (4900, True, 0.1), True),
        ((5000, True, 0.1), (4999, True, 0.08), False),  # one rank has skipped a step
        ((0, True, 0.1), (0, False, 0.1), True),  # SGD counts no steps
        ((0, True, 0.1), (0, True, 0.09), True),
        ((0, True, 0.1), (0, True, 0.1), False),
    ],
)
def test_different_checkpoints_are_recognized(first, second, differ):
    statuses = {
        rank: Status("pass", resumed=Resumed(*each)) for rank, each in enumerate([first, second])
    }
    assert bool(find_disagreement(statuses, 1)) == differ


@pytest.mark.parametrize("is_reentrant", [False, True])
def test_the_wait_at_the_end_of_a_backward_pass_is_timed(monkeypatch, is_reentrant):
    now_s = 0.0

    def advance(seconds):
        nonlocal now_s
        now_s += seconds

    monkeypatch.setattr("lasgd.system.devices.time.perf_counter", lambda: now_s)
    timer = IterationTimer(torch.device("cpu"))
    first, middle, last = layers = [torch.nn.Linear(1, 1, bias=False) for _ in range(3)]
    for layer in layers:
        layer.weight.register_post_accumulate_grad_hook(lambda _: timer.watch_backward())
        layer.weight.register_post_accumulate_grad_hook(lambda _: advance(1.0))
    # Like DDP, it waits in a callback that it queues at the last gradient.
    queue = torch.autograd.Variable._execution_engine.queue_callback
    first.weight.register_post_accumulate_grad_hook(lambda _: queue(lambda: advance(10.0)))
    last(checkpoint(middle, first(torch.ones(1)), use_reentrant=is_reentrant)).backward()
    assert timer.end_iteration("exact") == [IterationTimes(13.0, 10.0, "exact")]


def test_a_blocking_collective_of_the_program_is_timed_until_it_is_complete(monkeypatch):
    now_s = 0.0

    def wait():
        nonlocal now_s
        now_s += 3.0

    def time_call(call):
        call.timing = timer.spending("collectives_s")

    monkeypatch.setattr("lasgd.system.devices.time.perf_counter", lambda: now_s)
    timer = IterationTimer(torch.device("cpu"))
    for is_async in (False, True):
        options = SimpleNamespace(asyncOp=is_async)
        program_calls._run(
            [time_call], None, "barrier", lambda _: SimpleNamespace(wait=wait), options
        )
    with timer.waiting():
        pass
    assert timer.end_iteration("averaged")[0].overheads == Overheads(collectives_s=3.0)


@pytest.mark.parametrize(
    ("nodes", "shares", "remedy"),
    [
        ([(0.0, 0.1, 0.0, 0.0)] * 2, [90, 10, 0, 0, 0], ""),
        ([(0.0, 0.3, 0.0, 0.0)] * 2, [70, 30, 0, 0, 0], "Accumulate"),
        ([(0.4, 0.0, 0.4, 0.0)] * 2, [60, 0, 40, 0, 0], "a single pause"),
        (
            [(0.6, 0.0, 0.0, 0.0), (0.0, 0.0, 0.0, 0.0)],
            [70, 0, 0, 30, 0],
            "of rank 4 is the slowest",
        ),
        ([(0.0, 0.0, 0.0, 0.1), (0.0, 0.0, 0.0, 0.7)], [60, 0, 0, 30, 10], "of rank 0 is the slow"),
        ([(0.0, 0.0, 0.0, 0.5)] * 2, [50, 0, 0, 0, 50], "log less often"),
        ([(0.3, 0.0, 0.0, 0.0), (0.2, 0.0, 0.0, 0.0)], [75, 0, 0, 25, 0], "late in turn"),
    ],
)
def test_the_time_is_divided_by_its_causes_and_a_large_one_gets_its_remedy(nodes, shares, remedy):
    monitor = Monitor([[0], [4]], is_speaker=False)
    monitor.add_times([IterationTimes(9.0, 8.0, "exact")] * 2)
    monitor.add_times(
        [IterationTimes(1.0, wait_s, "averaged", Overheads(*rest)) for wait_s, *rest in nodes]
    )
    line, _, remedies = monitor.describe_time().partition("). ")
    assert list(map(int, re.findall(r"(\d+) %", line))) == shares
    assert remedy in remedies and bool(remedy) == bool(remedies)


def test_only_a_run_that_has_paused_repeatedly_is_told_to_pause_less_often():
    monitor = Monitor([[0], [1]], is_speaker=False)
    paused = [IterationTimes(1.0, 0.5, "averaged", Overheads(pauses_s=0.5))] * 2
    monitor.add_times(paused)
    assert "less often" not in monitor.describe_time()
    monitor.add_times(paused)
    assert "read the model less often" in monitor.describe_time()


@pytest.mark.parametrize(
    ("scaler_s", "program_s", "blames_scaler"),
    [(0.5, 0.0, True), (0.4, 0.1, True), (0.1, 0.4, False)],
)
def test_the_advice_on_collectives_concerns_those_that_took_the_time(
    scaler_s, program_s, blames_scaler
):
    monitor = Monitor([[0], [1]], is_speaker=False)
    monitor.begin_averaging(mock.Mock(), has_scaler=True)
    times = IterationTimes(1.0, scaler_s, "averaged", Overheads(collectives_s=program_s))
    monitor.add_times([times] * 2)
    _, _, remedies = monitor.describe_time().partition("). ")
    assert ("GradScaler" in remedies) == blames_scaler
    assert ("metrics" in remedies) != blames_scaler


@pytest.mark.parametrize(
    ("health", "steps", "drifts", "distance", "expected"),
    [
        (Health.HEALTHY, 100, {0: 1.0}, 0.012, "1.2 % of the mean (healthy"),
        (Health.WRITTEN, 100, {0: 1.0}, 0.012, "1.2 % of the mean (healthy"),
        (Health.HEALTHY, 100, {0: 1.0}, 1.23, "120 % of the mean (large"),
        (Health.HEALTHY, 5, {0: 1.0}, 0.012, "(too early"),
        (Health.HEALTHY, 100, {}, 0.0, "(too early"),
        (Health.DIVERGED, 100, {0: 1.0}, 0.012, "(unhealthy: this rank diverged"),
        (Health.NOT_FINITE, 5, {}, 0.0, "(unhealthy: this rank held NaN"),
    ],
)
def test_the_distance_has_the_verdict_of_the_divergence_detector(
    health, steps, drifts, distance, expected
):
    averager = mock.Mock()
    averager.stats.return_value = AveragerStats("int8", 8.0, 2.0, 1.0, distance, 0)
    averager.replica.recovery = SimpleNamespace(reason=health, drifts=drifts)
    averager.counters.local_steps = steps
    monitor = Monitor([[0], [1]], is_speaker=False)
    monitor.begin_averaging(averager, has_scaler=False)
    assert expected in monitor.stats().summary


def test_an_iteration_has_a_pass_of_each_wrapper():
    timer = IterationTimer(torch.device("cpu"))
    begins = [timer.begins_iteration(wrapper) for wrapper in [1, 1, 2] * 4]
    assert begins[3:] == [True, False, False] * 3


@pytest.mark.parametrize(("link_bytes_per_s", "is_faster"), [(1e5, False), (1e7, True)])
def test_the_limit_of_the_rounds_does_not_hide_a_faster_link(
    monkeypatch, link_bytes_per_s, is_faster
):
    now_s = sent_bytes = 0.0
    monkeypatch.setattr("lasgd.ddp.ranks.link_share.time.perf_counter", lambda: now_s)
    monkeypatch.setattr("lasgd.ddp.ranks.link_share.limit_sending_rate", lambda *_: None)
    cluster = SimpleNamespace(
        is_fast=False, ring_size=2, nodes=[[0], [1]], cost=AllReduceCost(0, 1e5)
    )
    messenger = SimpleNamespace(max_relayed_bytes_per_s=0.0)
    share = LinkShare(cluster, SimpleNamespace(contacts=[], world_size=2, messenger=messenger))
    answers, limited_steps = [], 0
    for step in range(1, 2001):  # two minutes
        now_s += 0.06
        sent_bytes += 0.06 * min(link_bytes_per_s, messenger.max_relayed_bytes_per_s)
        answers.append(share.add_step(step, sent_bytes))
        limited_steps += messenger.max_relayed_bytes_per_s < 1e5
    assert any(answers) == is_faster and limited_steps > 1500


def test_the_rounds_have_the_whole_link_during_a_pause_and_their_share_afterwards(monkeypatch):
    monkeypatch.setattr("lasgd.ddp.ranks.link_share.limit_sending_rate", lambda *_: None)
    cluster = SimpleNamespace(
        is_fast=False, ring_size=2, nodes=[[0], [1]], cost=AllReduceCost(0, 1e5)
    )
    messenger = SimpleNamespace(max_relayed_bytes_per_s=0.0)
    share = LinkShare(cluster, SimpleNamespace(contacts=[], world_size=2, messenger=messenger))
    share.lift(True)
    share.update()
    assert messenger.max_relayed_bytes_per_s > 1e5
    share.lift(False)
    assert 0 < messenger.max_relayed_bytes_per_s < 1e5


def test_a_line_is_printed_every_five_minutes(monkeypatch, capsys):
    now_s = 1.0
    monkeypatch.setattr("lasgd.ddp.reporting.monitor.time.perf_counter", lambda: now_s)
    monitor = Monitor([[0], [1]], is_speaker=True)
    monitor.start_clock()
    for _ in range(350):
        now_s += 2.0
        monitor.add_step()
    first, second = capsys.readouterr().err.splitlines()
    assert "step 151 after 5.0 min: 2.0 s per step" in first and second.endswith("exact DDP")


def describe_run(computed_s: np.ndarray) -> str:
    monitor = Monitor([[rank] for rank in range(computed_s.shape[1])], is_speaker=False)
    for row in computed_s:
        monitor.add_times([IterationTimes(row.max(), row.max() - own, "exact") for own in row])
    return monitor.describe_run()


@pytest.mark.parametrize("ranks", [2, 8])
def test_jitter_and_pauses_make_no_rank_the_slowest_but_a_fifth_more_time_does(ranks):
    for seed in range(20):
        generator = np.random.default_rng(seed)
        computed_s = np.where(generator.random((300, ranks)) < 0.15, 0.15, 0.03)
        computed_s[100, 0] = 75.0
        assert "slower" not in describe_run(computed_s)
    computed_s = np.random.default_rng(0).normal(0.05, 0.005, (300, ranks))
    computed_s[:, 1] += 0.01
    assert re.search(
        r"Rank 1 was slower than the others, by (9|10)\.\d ms", describe_run(computed_s)
    )


def compare_gradients(set_gradients) -> GradientComparison:
    """Runs two ranks with three matrices, whose gradients `set_gradients(rank, *matrices)` sets."""
    models = [[torch.zeros(20, 20) for _ in range(3)] for _ in range(2)]
    comparisons = [GradientComparison(model, [0, 1]) for model in models]
    for _ in range(60):
        statuses = {}
        for rank, (model, comparison) in enumerate(zip(models, comparisons, strict=True)):
            set_gradients(rank, *model)
            for parameter in reversed(model):
                comparison.add_gradient(parameter, parameter.grad)
            comparison.add_step(is_averaged=True)
            statuses[rank] = Status("pass", signs=comparison.pop())
        for comparison in comparisons:
            comparison.compare(statuses)
    return comparisons[0]


def test_unlike_data_is_found_behind_heads_that_the_ranks_do_not_share():
    def set_gradients(rank, body, *heads):
        heads[rank].grad = torch.randn(20, 20)
        body.grad = torch.randn(20, 20) + 2 * rank - 1

    assert compare_gradients(set_gradients).is_unlike


def test_gradients_that_cannot_be_compared_do_not_count_as_alike():
    def set_gradients(rank, body, *heads):
        body.grad = torch.zeros(20, 20)
        body.grad[rank] = 1.0

    comparison = compare_gradients(set_gradients)
    assert comparison.lacks_evidence and not comparison.alike_windows


@pytest.mark.parametrize("dimensions", [1, 4, 256])
def test_noise_is_not_mistaken_for_unlike_data_in_a_long_run(dimensions):
    first, second = np.random.default_rng(0).choice([-1, 1], (2, 10_000, dimensions))
    assert not any(map(PersistenceTest().add, first - second))


def test_a_direction_that_appears_late_is_found():
    generator = np.random.default_rng(0)
    test = PersistenceTest()
    assert not any(map(test.add, generator.integers(-1, 2, (1000, 256))))
    assert any(map(test.add, generator.integers(0, 2, (30, 256))))  # the threshold is 21 by now


@pytest.mark.processes
@pytest.mark.parametrize("program", [["show.py"], ["-m", "show"]])
def test_a_program_gets_its_arguments_before_pytorch_is_imported(tmp_path, program):
    source = "import sys; print(__name__, sys.argv[1:], 'torch' in sys.modules); sys.exit(3)"
    (tmp_path / "show.py").write_text(source)
    command = [sys.executable, "-m", "lasgd.ddp", *program, "-m", "--help"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stdout) == (3, "__main__ ['-m', '--help'] False\n")


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.processes
def test_a_rank_that_the_program_starts_gets_the_class_too(tmp_path):
    child = "import torch; print(torch.nn.parallel.DistributedDataParallel.__module__)"
    source = f"import subprocess, sys; subprocess.run([sys.executable, '-c', {child!r}])"
    (tmp_path / "parent.py").write_text(source)
    command = [sys.executable, "-m", "lasgd.ddp", "parent.py"]
    output = subprocess.check_output(command, cwd=tmp_path, text=True, timeout=120)
    assert output == "lasgd.ddp.wrappers.data_parallel\n"


@pytest.mark.processes
@pytest.mark.parametrize("program", [["missing.py"], ["-m", "missing.train"]])
def test_a_missing_program_is_reported_in_one_line(tmp_path, program):
    command = [sys.executable, "-m", "lasgd.ddp", *program]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60)
    assert done.returncode == 1
    (line,) = done.stderr.splitlines()
    assert "does not exist" in line


@pytest.mark.slow
@pytest.mark.smoke
def test_a_program_without_a_wrapper_is_told_so_and_does_not_load_the_runtime(tmp_path):
    script = tmp_path / "train.py"
    script.write_text("import sys, torch; assert 'lasgd.averaging.averager' not in sys.modules")
    command = [sys.executable, "-m", "lasgd.ddp", str(script)]
    environment = os.environ | {"RANK": "0"}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=240)
    assert done.returncode == 0 and "nothing was averaged" in done.stdout + done.stderr


@pytest.mark.parametrize("ranks", [2, 24, 64])
def test_a_fallback_leaves_equal_bfloat16_replicas_as_they_are(monkeypatch, ranks):
    def ring(share: torch.Tensor, group: None) -> None:  # which rounds at every hop, as NCCL does
        own = share.clone()
        for _ in range(ranks - 1):
            share.add_(own)

    monkeypatch.setattr(torch.distributed, "all_reduce", ring)
    monkeypatch.setattr(torch.distributed, "get_world_size", lambda _: ranks)
    weights = (0.02 * torch.randn(10_000)).bfloat16()
    before = weights.clone()
    wait_mean([weights])
    assert torch.equal(weights, before)


@pytest.mark.parametrize(
    ("relay", "is_cpu_bound", "is_named"),
    [("a:1", True, True), ("a:1", False, False), ("", True, False)],
)
def test_keep_backend_is_named_only_if_lasgds_backend_is_the_limit(relay, is_cpu_bound, is_named):
    cluster = SimpleNamespace(relay=relay, cost=AllReduceCost(1e-4, 2e8, is_cpu_bound))
    assert ("--keep-backend" in "".join(Cluster.describe_limit(cluster))) == is_named


def test_the_first_step_of_an_fsdp1_program_says_once_why_nothing_is_averaged(monkeypatch, capsys):
    monkeypatch.setattr(PROCESS, "is_explained", False)
    monkeypatch.setattr(torch.distributed, "is_initialized", lambda: True, raising=False)
    monkeypatch.setattr(torch.distributed, "get_world_size", lambda: 2, raising=False)
    weights = torch.zeros(1)
    vars(weights)["_fsdp_flattened"] = True  # FSDP1 itself needs a GPU
    for _ in range(2):
        modes.explain_step(torch.optim.SGD([weights]))
    assert capsys.readouterr().err.count("because the program uses FSDP1") == 1
