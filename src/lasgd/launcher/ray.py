"""A Ray Train trainer whose workers form an elastic lasgd run. See docs/how-to/ray.md.

It uses only Ray's public API, and therefore cannot remove the barrier from `ray.train.report`. It
makes that call fail instead of hang (docs/explanation/launcher.md#ray-train).
"""

from __future__ import annotations

import contextlib
import logging
import os
from collections.abc import Callable, Iterator
from typing import Any

from lasgd.elastic.lighthouse.membership_messages import RankAllocation
from lasgd.elastic.lighthouse.membership_service import MembershipService
from lasgd.errors import ConfigurationError, PeerError, format_error
from lasgd.network.messaging.protocol import decode_text
from lasgd.network.messaging.secret import Secret
from lasgd.network.messaging.store_client import SharedStore, StoreClient
from lasgd.network.messaging.store_server import StoreServer
from lasgd.system.extras import require

try:
    import ray.train
    import ray.util
    from ray.train.backend import Backend
    from ray.train.torch import TorchConfig, TorchTrainer
except ImportError:
    require("ray", "training with Ray Train")
    raise

COLLECTIVE_TIMEOUT_VARIABLE = "RAY_TRAIN_COLLECTIVE_TIMEOUT_S"
"""Ray's setting for how long `ray.train.report` and `ray.train.collective` wait for all workers."""
FATAL_ERROR_KEY = "ray/fatal error"
"""The key in the lighthouse's store for an error that replacing the worker cannot repair."""
LIGHTHOUSE_TIMEOUT_S = 30.0

BARRIER_MESSAGE = (
    "ray.train.report, ray.train.collective and get_preemption_info wait for all workers, which "
    "LasgdTrainer does not support, because its workers take different numbers of steps and may be "
    "replaced. Pass run= to lasgd.attach for checkpoints and the final model, and use "
    "averaging.log for metrics. See docs/how-to/ray.md"
)


class LasgdTrainer(TorchTrainer):
    """A `TorchTrainer` that replaces a failed worker while the others keep training.

    The training function must call `lasgd.attach`. There is no torch process group, and
    `ray.train.report` raises a ConfigurationError. The arguments mean the same as in
    `TorchTrainer`, whose other arguments are not supported.
    """

    def __init__(
        self,
        train_loop_per_worker: Callable[..., Any],
        *,
        train_loop_config: dict[str, Any] | None = None,
        scaling_config: Any = None,
        run_config: Any = None,
    ):
        super().__init__(
            train_loop_per_worker,
            train_loop_config=train_loop_config,
            torch_config=_ElasticConfig(),
            scaling_config=scaling_config,
            run_config=run_config,
        )

    def fit(self) -> Any:
        """Runs the training and returns Ray's `Result`, which has no metrics and no checkpoint."""
        # Ray copies the variable to this run's controller. Later trainers of the same driver must
        # not inherit it.
        previous = os.environ.get(COLLECTIVE_TIMEOUT_VARIABLE)
        os.environ[COLLECTIVE_TIMEOUT_VARIABLE] = "0"
        try:
            return super().fit()
        finally:
            if previous is None:
                del os.environ[COLLECTIVE_TIMEOUT_VARIABLE]
            else:
                os.environ[COLLECTIVE_TIMEOUT_VARIABLE] = previous


class _ElasticConfig(TorchConfig):
    @property
    def backend_cls(self) -> Any:
        return _LighthouseBackend

    @property
    def train_func_context(self) -> Any:
        return _worker_context


class _LighthouseBackend(Backend):
    """Runs the lighthouse in Ray's controller process, and gives the workers its address."""

    has_replica_groups = True  # Ray then restarts only the workers that have failed
    _server: StoreServer | None = None

    def on_start(self, worker_group: Any, backend_config: Any) -> None:
        """Prepares the environment of new workers.

        Ray calls it with all workers when it starts or restarts the run, and with a single worker
        for a replacement.
        """
        world_size = worker_group.execute(_world_size)[0]
        is_replacement = len(worker_group) < world_size
        if not is_replacement:
            if self._server is not None:
                self._server.close()
            self._secret = Secret.generate()
            service = MembershipService(world_size, is_new=True)
            self._server = StoreServer(ray.util.get_node_ip_address(), 0, self._secret, [service])
        assert self._server is not None
        environment = {"LASGD_LIGHTHOUSE": self._server.address, **self._secret.environment()}
        worker_group.execute(_set_environment, environment, is_replacement)


def _world_size() -> int:
    return ray.train.get_context().get_world_size()


def _set_environment(environment: dict[str, str], is_replacement: bool) -> None:
    os.environ.update(environment)
    if is_replacement:
        os.environ["LASGD_RANK"] = ""  # the lighthouse assigns an unused rank
    else:
        os.environ["LASGD_RANK"] = str(ray.train.get_context().get_world_rank())


@contextlib.contextmanager
def _worker_context() -> Iterator[None]:
    """Wraps the training function, and decides which of its errors make `fit` fail.

    Ray replaces a worker after any error, and `fit` succeeds if the replacement returns. A
    replacement that starts after the end of the run has to return, or the loss of one worker would
    fail a finished run. That must not hide an error of the script, so such an error is stored, and
    every replacement raises it again.
    """
    worker = ray.train.get_context().get_world_rank()
    is_replacement = not os.environ["LASGD_RANK"]
    secret = Secret.from_environment()
    assert secret is not None
    select_device = TorchConfig().train_func_context
    with (
        contextlib.closing(StoreClient(os.environ["LASGD_LIGHTHOUSE"], secret)) as lighthouse,
        select_device(),
    ):
        store = SharedStore(lighthouse, timeout_s=LIGHTHOUSE_TIMEOUT_S)
        if is_replacement and store.check([FATAL_ERROR_KEY]):
            raise PeerError(decode_text(store.get(FATAL_ERROR_KEY)))
        try:
            yield
        except PeerError as error:
            if not is_replacement or not _has_ended(lighthouse):
                raise
            logging.getLogger("lasgd").warning(
                f"worker {worker} was replaced after the end of the run: {error}"
            )
        except Exception as error:
            # The class of Ray's timeout error is private, but its message names the setting.
            if COLLECTIVE_TIMEOUT_VARIABLE in str(error):
                store.set(FATAL_ERROR_KEY, f"worker {worker} has failed: {BARRIER_MESSAGE}")
                raise ConfigurationError(BARRIER_MESSAGE) from error
            if _has_ended(lighthouse):
                description = format_error(error)
                store.set(
                    FATAL_ERROR_KEY,
                    f"worker {worker} has failed after the end of the run: {description}",
                )
            raise


def _has_ended(lighthouse: StoreClient) -> bool:
    """Returns whether training has finished.

    The rank that the request reserves stays unused, which is harmless.
    """
    reply = lighthouse.request_json(
        "allocate_rank", timeout_s=LIGHTHOUSE_TIMEOUT_S, schema=RankAllocation
    )
    return reply.has_ended
