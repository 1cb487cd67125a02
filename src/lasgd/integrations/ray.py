"""A Ray Train backend whose workers form an elastic lasgd run. See docs/how-to/ray.md.

Ray's `report` makes all workers agree on a folder name, and then queues the report until every worker has sent one.
Workers take different numbers of steps here, so each sends its reports to Ray's controller by itself.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import logging
import os
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NoReturn

from lasgd.errors import ConfigurationError, PeerError
from lasgd.extras import incompatible_framework_error, require_attributes
from lasgd.network.secret import Secret
from lasgd.network.store_server import StoreServer
from lasgd.rendezvous.membership_service import MembershipService

try:
    import ray
    from ray.train.backend import Backend
    from ray.train.torch.config import TorchConfig, TorchConfigContextManager, _set_torch_distributed_env_vars
    from ray.train.v2._internal.execution.context import TrainContext, get_train_context
    from ray.train.v2._internal.execution.worker_group import ReplicaGroup

    require_attributes(TrainContext, "_sync_checkpoint_dir_name_across_ranks", "get_result_queue")
except ImportError as error:
    raise incompatible_framework_error("ray", error) from error

_UNSUPPORTED = {
    "get_dataset_shard": "get_dataset_shard, which splits equally. Use a DataLoader with lasgd.ElasticSampler",
    "get_synchronization_actor": "collective or get_preemption_info. Use the driver or averaging.all_reduce",
    "get_all_reported_checkpoints": "get_all_reported_checkpoints. Use best_checkpoints of the result of fit()",
}


class LasgdConfig(TorchConfig):
    """Pass it as `torch_config` to Ray's TorchTrainer, and call `lasgd.attach` in the training function.

    Ray then replaces a failed worker while the others keep training, and `ray.train.report` waits for no other worker.
    There is no torch process group. The arguments of TorchConfig therefore have no effect.
    """

    @property
    def backend_cls(self) -> Any:
        """The backend that Ray's controller runs."""
        return _Backend

    @property
    def train_func_context(self) -> Any:
        """The context manager in which each worker runs the training function."""
        return _worker_context


class _Backend(Backend):
    """Runs the lighthouse inside Ray's controller process, and tells the workers where to find it."""

    has_replica_groups = True
    # These are class attributes, because a controller process serves one run.
    service: MembershipService
    loop: asyncio.AbstractEventLoop

    def on_start(self, worker_group: Any, backend_config: Any) -> None:
        is_replacement = isinstance(worker_group, ReplicaGroup)
        if not is_replacement:
            _Backend.loop = asyncio.get_running_loop()
            self._secret, _Backend.service = Secret.generate(), MembershipService(len(worker_group), is_new=True)
            self._server = StoreServer(ray.util.get_node_ip_address(), 0, self._secret, [_Backend.service])
        environment = {"LASGD_LIGHTHOUSE": self._server.address, **self._secret.environment()}
        worker_group.execute(_set_environment, environment, is_replacement)

    def on_shutdown(self, worker_group: Any, backend_config: Any) -> None:
        if not isinstance(worker_group, ReplicaGroup):
            self._server.close()


def _set_environment(environment: dict[str, str], is_replacement: bool) -> None:
    _set_torch_distributed_env_vars()
    os.environ.update(environment, LASGD_RANK="" if is_replacement else os.environ["RANK"])


class _ReportSender:
    """Stands in for a worker's result queue, and sends the reports to the controller in order, from its own thread."""

    def __init__(self, call_controller: Callable[..., Any], rank: int):
        self._call_controller, self._rank, self._reports = call_controller, rank, deque()
        self._executor, self._error = ThreadPoolExecutor(1, "lasgd-report"), None

    def put(self, report: Any) -> None:
        self._raise_error()
        report.metrics = {"world_rank": self._rank, **report.metrics}  # a copy, because the caller may reuse its dict
        self._reports.append(report)
        self._executor.submit(self._send)

    def close(self) -> None:
        self._executor.shutdown()
        self._raise_error()

    def _send(self) -> None:
        if self._error is None and (reports := [self._reports.popleft() for _ in range(len(self._reports))]):
            try:
                self._call_controller(_register, reports)
            except Exception as error:
                self._error = error

    def _raise_error(self) -> None:
        if self._error is not None:
            raise PeerError(
                f"worker {self._rank}: Ray's controller did not take a report: {self._error}"
            ) from self._error


def _register(controller: Any, reports: list[Any]) -> None:
    async def register() -> None:
        for report in reports:
            for callback in controller._report_handler._report_callbacks:
                callback.after_report(training_report=report, metrics=[report.metrics])

    asyncio.run_coroutine_threadsafe(register(), _Backend.loop).result()  # that loop owns the controller's state


@contextlib.contextmanager
def _worker_context() -> Iterator[None]:
    """Removes the barriers from this worker's Ray context, and delivers its last reports when the function ends."""
    context: Any = get_train_context()
    rank, default_name = context.get_world_rank(), context.get_storage().make_default_checkpoint_dir_name

    def call_controller(function: Callable[..., Any], *arguments: Any) -> Any:
        # No timeout: the controller is blocked for as long as it waits for a new node. Ray raises if it has died.
        return ray.get(context.controller_actor.__ray_call__.remote(function, *arguments))

    sender = _ReportSender(call_controller, rank)
    context.get_result_queue = lambda: sender
    # Two checkpoints in one folder would overwrite each other, and deleting the older would delete both.
    suffix = f"_worker{rank}_{os.urandom(2).hex()}"
    context._sync_checkpoint_dir_name_across_ranks = lambda name: (name or default_name()) + suffix
    for method, advice in _UNSUPPORTED.items():
        setattr(context, method, functools.partial(_reject, advice))
    with contextlib.closing(sender), context.checkpoint_upload_threadpool, TorchConfigContextManager():
        try:
            yield
        except PeerError as error:
            # If a replacement that is too late failed, Ray would replace it again and again, and then fail the run.
            if os.environ["LASGD_RANK"] or not call_controller(lambda _: _Backend.service.has_ended):
                raise
            logging.getLogger("lasgd").warning(f"worker {rank} was replaced too late to report a result: {error}")


def _reject(advice: str, *_: Any, **__: Any) -> NoReturn:
    raise ConfigurationError(f"LasgdConfig does not support what waits for all workers: ray.train.{advice}")
