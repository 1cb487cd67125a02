"""The hooks with which a DDP wrapper reduces its gradients exactly, compressed, or in its node."""

from __future__ import annotations

import itertools
import time
import weakref
from collections.abc import Callable
from statistics import fmean
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.debugging_hooks import noop_hook
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.futures import Future

from lasgd.averaging.tensors.flat_layout import is_singular_vector
from lasgd.ddp.program.wrapped_models import WrappedModel
from lasgd.ddp.ranks.handshake import Handshake
from lasgd.ddp.states.safe import ExactState, SafeState
from lasgd.ddp.training.step import TrainingStep
from lasgd.system import devices

HAS_HOOK = "the program has registered a communication hook"


class DdpModel(WrappedModel):
    """The hooks of one wrapper. They refer to the wrapper weakly, so that it can be freed.

    No communication hook is registered until averaging or compression begins, so the results are
    bit-identical to those of plain DDP until then.
    """

    def __init__(self, wrapper: Any, mode: str, step: TrainingStep, handshake: Handshake):
        parameters = [each for each in wrapper._module_parameters if each.requires_grad]
        super().__init__(mode, handshake, wrapper.module, parameters)
        self.step = step
        self._run = step.run
        self._safe_state: SafeState = ExactState()  # of the latest pass
        tables = [each for each in self.module.modules() if getattr(each, "sparse", False) is True]
        sparse = {parameter for table in tables for parameter in table.parameters()}
        self.gradient_bytes = sum(each.nbytes for each in parameters if each not in sparse)
        self.shares_buffers = vars(wrapper).get("forward_sync_buffers")
        if self.shares_buffers is None:  # the attribute had another name before PyTorch 2.13
            self.shares_buffers = wrapper.broadcast_buffers
        self._frozen = [each for each in wrapper._module_parameters if not each.requires_grad]
        self._layers = _find_layers(self.module)
        self.wrapper = weakref.proxy(wrapper)
        self._world = wrapper.process_group
        self._group = self._world  # the process group of the current pass
        hook = self._on_gradient
        # A compiled training step also compiles what its backward pass calls.
        torch._dynamo.eval_frame.skip_code(hook.__code__)
        self._backward = -1  # autograd's number of the backward pass that has run the hook last
        self._handles = [each.register_post_accumulate_grad_hook(hook) for each in parameters]
        self._is_in_pass = False
        self._stream: Any = None  # of the latest forward pass
        self.has_hook = False
        """Whether lasgd's communication hook has been registered."""
        self._program_hook: Callable[[dist.GradBucket], Future[Tensor]] | None = None
        self._bucket_sums: list[Tensor] = []
        self._buckets: list[tuple[Tensor, Future[Tensor]]] = []  # that are being compressed
        self._latest: Tensor | None = None  # the parameter that has got a gradient last
        self._active_share = 1.0  # of the ranks, if a `join` divides by those that have inputs

    @property
    def node_group(self) -> Any:
        """The process group of this node while this wrapper is averaged, else None."""
        return self._run.cluster.node_group if self.is_averaged else None

    @property
    def is_compressed(self) -> bool:
        """Whether the gradients of the latest pass are compressed."""
        return self._safe_state.kind == "compressed"

    def find_need_for_exact(self) -> str:
        """Returns why this wrapper can be neither averaged nor compressed, or ""."""
        if reason := super().find_need_for_exact():
            return reason
        if self._program_hook or self.wrapper._get_ddp_logging_data().get("comm_hook"):
            return HAS_HOOK
        if getattr(self.wrapper, "_use_python_reducer", False):
            return "the all-reduce is compiled into the backward pass"
        return ""

    def wait_hook_replaced(self, hook: Callable[[dist.GradBucket], Future[Tensor]]) -> None:
        """Lets the program's `hook` reduce the gradients from now on. Collective."""
        self._program_hook = hook
        self.step.switch.wait_exact_for_good(HAS_HOOK)
        self._use_group(self._world)

    def find_frozen(self) -> list[Tensor]:
        """Returns the parameters that were frozen when DDP broadcast them."""
        return self._frozen

    def find_masks(self) -> dict[str, Tensor]:
        """Returns such attributes and buffers, which the program may add at any time."""
        masks = {}
        for prefix, module, shapes in self._layers:
            for key, value in (vars(module) | module._buffers).items():
                if type(value) is Tensor and value.shape in shapes and not value.requires_grad:
                    masks[f"{prefix}.{key}"] = value
        return {name: each for name, each in masks.items() if each.layout is torch.strided}

    def find_buffers(self) -> dict[str, tuple[nn.Module, str]]:
        """Returns the buffers that DDP broadcasts, except those that must fit a rank's weights."""
        buffers = {}
        for prefix, module in self.module.named_modules():
            for key in module._buffers:
                name = f"{prefix}.{key}".lstrip(".")
                is_own = hasattr(module, "track_running_stats") or is_singular_vector(module, key)
                is_shared = self.shares_buffers and name not in self.wrapper.parameters_to_ignore
                if is_shared and not is_own:
                    buffers[name] = module, key
        return buffers

    def begin_forward(self) -> Any:
        """Returns the process group of this forward pass and of its backward pass.

        It communicates only where DDP would, because one rank may run a forward pass alone.
        """
        wrapper = self.wrapper
        if torch.is_grad_enabled() and devices.is_capturing(self.device):
            self.step.switch.allow_capture()
            # Events that are recorded in a graph cannot be read, so this pass is not observed.
            self.expects_pass = self._is_in_pass = False
            self._safe_state = ExactState()
            return self._world
        # The ranks that have run out of inputs answer on the program's own group.
        group = self._world if self.is_joining else self.node_group or self._world
        if not torch.is_grad_enabled():
            return group
        self._use_group(group)
        self._is_in_pass = False
        if devices.has_streams(self.device):
            self._stream = devices.current_stream(self.device)

        self.expects_pass |= wrapper.require_backward_grad_sync
        self.step.begin_forward(self)
        if self.first_forward_s is None and self.expects_pass:
            self.first_forward_s = time.perf_counter()
        return group

    def _use_group(self, group: Any) -> None:
        self._group = group
        wrapper = self.wrapper
        if self.has_hook and wrapper.find_unused_parameters and not wrapper.static_graph:
            # Such a reducer has an all-reduce of its own, for the parameters that were used.
            wrapper.reducer._update_process_group(group)

    def _on_gradient(self, parameter: Tensor) -> None:
        """Passes on the few gradients that matter. It runs for every parameter, so it is short."""
        backward = torch._C._current_graph_task_id()
        comparison = self.step.comparison
        is_sampled = comparison and (comparison.sampled is None or comparison.sampled is parameter)
        if self.expects_pass or backward != self._backward or is_sampled:
            self._show_gradient(parameter, is_first=backward != self._backward)
            self._backward = backward
        self._latest = parameter

    @torch._disable_dynamo
    def _show_gradient(self, parameter: Tensor, is_first: bool) -> None:
        """Shows a gradient to the step, before DDP sees it."""
        if is_first and self._latest is not None and (self.expects_pass or not self._is_in_pass):
            self.step.begin_backward(self._latest)
        if self.expects_pass:
            self._wait_own_pass(has_inputs=True)
        if not self._is_in_pass:
            return
        self._run.timer.watch_backward()
        if comparison := self.step.comparison:
            comparison.add_gradient(parameter, parameter.grad)

    def wait_joined_pass(self) -> None:
        """Takes part in a pass of the other ranks, because this one has run out of inputs."""
        self.expects_pass = True
        with torch.enable_grad():
            self.begin_forward()
        self._wait_own_pass(has_inputs=False)

    def _wait_own_pass(self, has_inputs: bool) -> None:
        self._is_in_pass = True
        # A gradient hook has the stream on which DDP was created, which need not be the loop's.
        with devices.use_stream(self.device, self._stream):
            self._safe_state = self.step.wait_first_gradient(self)
        # DDP has seen no gradient yet, so even this pass is safe if averaging has just ended.
        self._use_group(self.node_group or self._world)
        if (self.node_group or self.is_compressed) and not self.has_hook:
            self.has_hook = True
            dist._register_comm_hook(self.wrapper.reducer, self, DdpModel._reduce)
        self._active_share = 1.0
        # DDP leaves the division to a hook.
        if self.has_hook and self.is_joining and not self.wrapper._divide_by_initial_world_size:
            cluster = self._run.cluster
            self._active_share = fmean(cluster.wait_gathered("its inputs", has_inputs, bool))

    @torch._disable_dynamo
    def _reduce(self, bucket: dist.GradBucket) -> Future[Tensor]:
        if self._group is not self._world:
            self.has_drifted = True
            if self.has_scaler:
                self._wait_overflow_shared(bucket)
        elif self.has_drifted and bucket.is_last():  # all gradients have been computed
            self.step.switch.wait_equalized(self)
        if self._program_hook:
            return self._program_hook(bucket)
        if self._group.size() == 1:
            return noop_hook(None, bucket)
        if self._active_share != 1:
            bucket.buffer().div_(self._active_share)
        if not self._is_in_pass:  # it is being captured in a graph, and cannot be timed
            return allreduce_hook(self._group, bucket)
        if self.is_compressed and not bucket.buffer().is_sparse:
            future = self._submit(bucket)
        else:
            with self._run.timer.waiting():  # lasgd's backend completes the all-reduce here
                future = allreduce_hook(self._group, bucket)
        if self._buckets and bucket.is_last():
            self._wait_compressed()
        return future

    def _submit(self, bucket: dist.GradBucket) -> Future[Tensor]:
        """Reduces a bucket within the node, whose leader then sends it in the background."""
        cluster = self._run.cluster
        node_size = cluster.node_group.size()
        if node_size > 1:
            dist.all_reduce(bucket.buffer().div_(node_size), group=cluster.node_group)
        if cluster.rank in cluster.leaders:
            # Unlike `bucket.gradients`, this covers both parts of complex numbers.
            sizes = [each.numel() * (1 + each.is_complex()) for each in bucket.parameters()]
            gradients = bucket.buffer().tensor_split(list(itertools.accumulate(sizes)))
            self._safe_state.submit(gradients, None)
        self._buckets.append((bucket.buffer(), Future()))
        return self._buckets[-1][1]

    def _wait_compressed(self) -> None:
        """Completes all buckets. No collective of the program's backend leaves this thread."""
        cluster = self._run.cluster
        buckets, self._buckets = self._buckets, []
        with self._run.timer.waiting():
            self._safe_state.wait()
            for values, future in buckets:
                if cluster.node_group.size() > 1:
                    dist.broadcast(values, group=cluster.node_group, group_src=0)
                future.set_result(values)

    def _wait_overflow_shared(self, bucket: dist.GradBucket) -> None:
        """Makes a GradScaler skip the step on all ranks if any rank overflows, as under DDP."""
        self._bucket_sums.append(bucket.buffer().sum(dtype=torch.float32))
        if bucket.is_last():
            zero_or_nan = torch.stack(self._bucket_sums).sum() * 0
            self._bucket_sums.clear()
            with self._run.timer.waiting():
                dist.all_reduce(zero_or_nan, group=self._world)
            bucket.buffer().mul_(1 + zero_or_nan)


def _find_layers(model: nn.Module) -> list[tuple[str, nn.Module, set[torch.Size]]]:
    """Returns the modules that have matrices of their own, each with its name and their shapes."""
    layers = []
    for name, module in model.named_modules():
        if shapes := {each.shape for each in module.parameters(recurse=False) if each.dim() > 1}:
            layers.append((name, module, shapes))
    return layers
