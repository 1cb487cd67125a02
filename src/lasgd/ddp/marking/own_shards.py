"""Makes the collectives of a program that computes with its own shards right, or stops them.

The plain program divides each tensor into S shards, and here a machine divides it into k. A sum
over ranks on several machines would therefore count each element S / k times.

    a sum, a mean        each rank contributes the plain program's value of its statistics
    a maximum, a flag    is right as it is
    anything else        raises ConfigurationError
"""

from __future__ import annotations

import weakref
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any, NoReturn

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor
from torch._functorch import config as functorch_config
from torch.utils._pytree import tree_leaves, tree_map
from torch.utils.weak import WeakIdKeyDictionary

from lasgd.averaging.compression.codecs import tile_size
from lasgd.ddp.interception.call_sites import hash_stack
from lasgd.ddp.interception.program_calls import Call
from lasgd.ddp.marking import marks
from lasgd.ddp.marking.marks import MAX_STATISTIC_ELEMENTS, Marked
from lasgd.ddp.marking.number_hooks import follow_numbers
from lasgd.ddp.marking.shard_numbers import Number, mark_number, plain_number
from lasgd.ddp.marking.untraced_sums import UntracedSums
from lasgd.ddp.program.context import RunContext
from lasgd.ddp.ranks.call_log import ranks_of
from lasgd.errors import ConfigurationError
from lasgd.system.replacements import LOCAL_SHARDS

REDUCTIONS = ("allreduce", "allreduce_coalesced", "reduce")
PEER_WAIT_S = 2.0
"""The wait for numbers that another machine has sent before a collective which is now complete."""

REMEDY = (
    "Each machine holds one replica, so its shards are not those of the plain program. Use the "
    "parameter's device_mesh or full_tensor(), or set LASGD_DDP=off"
)
UNTRACED_SUM = (
    "a sum of Python numbers that lasgd cannot trace, and that may count each machine. Keep the "
    "numbers in tensors, or take them with item() instead of float() or NumPy"
)
UNTRACED_READING = (
    "the program reads its local shards with float(), NumPy or compiled code, so only one model "
    "lets lasgd check its sums. Use tensors or item() to average"
)
SUM_OVER_ROW = (
    "the program sums values of its data, such as a loss, over a parameter's device_mesh, which "
    "spans only this machine. Use the default group or your own mesh, or set LASGD_DDP=off"
)


class OwnShards:
    """Handles the program's collectives of marked values. A process has at most one."""

    def __init__(self, run: RunContext, row_size: int, column: Any, shards: int):
        """Takes the process group of this `column`, and the plain program's number of `shards`."""
        self._run = run
        self._cluster = run.cluster
        self._row_size = row_size
        self._column_group = column
        self._column = dist.get_process_group_ranks(column)
        self._shards = shards
        self._pickled: Tensor | None = None  # the floats in the object of the next collective
        self._sums = Counter[str]()  # the small sums so far, over the world and over the row
        self._untraced = UntracedSums()
        self._has_compiled_reading = False
        self._summed = WeakIdKeyDictionary()  # the version of each tensor at its latest sum
        self.mesh_group: Any = None
        """The group of the parameters' `device_mesh`, which the program may take for all ranks."""
        self._compares_rows = True
        self._arrays: list[weakref.ref[Any]] = []  # of NumPy, which hold shards
        Marked.owner = Number.observer = self
        run.collectives.handlers.append(self._on_call)
        LOCAL_SHARDS.undo()  # those of an earlier process group
        marks.install()
        follow_numbers()
        LOCAL_SHARDS.wrap(dist.distributed_c10d, "_object_to_tensor", self._marking_objects)
        # This lint of custom operators makes a compiled function fail for any tensor subclass.
        LOCAL_SHARDS.wrap(functorch_config, "check_custom_op_aliasing", lambda _: False)

    def close(self) -> None:
        """Stops handling collectives, because the program has a new default process group."""
        handlers = self._run.collectives.handlers
        if self._on_call in handlers:
            handlers.remove(self._on_call)

    def begin_forward(self) -> None:
        """Begins an iteration."""
        self._untraced.begin_forward()
        if torch.is_grad_enabled():
            self._arrays.clear()
            if self._has_compiled_reading:  # which may run in any step, unnoticed
                self.add_compiled_reading()

    def share(self, value: Any, power: float = 1.0) -> Any:
        """Returns this rank's share of a sum over its shard, or of that sum to the `power`."""
        if value.is_floating_point() or value.is_complex():
            return value * (self._row_size / self._shards) ** power
        return self._share_count(value, self._run.models.have_equal_replicas)

    def _share_count(self, value: Any, is_equal: bool) -> Any:
        ranks = self._row_size
        # The copies of a shard round differently, so that their shares add up. While they differ,
        # all round up, because a single overflow must be counted.
        offset = self._shards - 1
        if is_equal:
            offset = self._column.index(self._cluster.rank) * ranks % self._shards
        return (value * ranks + offset) // self._shards

    def mark_result(self, function: str, tensor: Marked, result: Any) -> Any:
        """Returns the numbers that a function has taken from a tensor, marked if possible."""
        plain_value = tensor.plain_value
        # Optimizers keep asking for sizes, their kernels take addresses, and so does a compiler.
        is_library = self._run.optimizers.is_in_step or torch.compiler.is_compiling()
        if function in marks.SIZES:
            if is_library or plain_value is not None:
                return result
            if function == "__len__":  # whose result Python turns into a plain int
                self.add_lost(result)
                return result
            return self._mark_size(result)
        if function in marks.MEMORY:
            if not is_library:
                self._add_unknown_reading()  # the memory may have been freed, or never allocated
            return result
        if plain_value is not None and _are_equal(marks.unmarked(tensor).detach(), tensor):
            return result
        self._add_reading(marks.unmarked(tensor).detach())
        if plain_value is not None and function in ("item", "tolist"):
            return tree_map(mark_number, result, plain_value.tolist())
        if isinstance(result, np.ndarray):
            self._arrays.append(weakref.ref(result))
        if isinstance(result, int | float):
            self.add_lost(result)
        else:
            self._lose_mark()
        return result

    def _mark_size(self, size: Any) -> Any:
        if isinstance(size, int):
            return mark_number(size, self._share_count(size, is_equal=True))
        if not size:
            return size
        self._untraced.add_shape(size.numel())
        return torch.Size([self._mark_size(size[0]), *size[1:]])

    def _lose_mark(self) -> None:
        """Notes that a fraction may have left the shards without its mark."""
        self._untraced.has_lost_mark = True
        # What the first machine alone reads, as for a log, cannot be counted twice.
        if self._cluster.rank != self._column[0]:
            self._run.models.forbid_averaging(UNTRACED_READING)

    # `shard_numbers.Observer`

    def add_marked(self, number: Number, is_result: bool) -> None:
        """Notes a new marked number."""
        self._untraced.add_marked(number, is_result)

    def add_used(self, number: Number) -> None:
        """Notes that a number has passed its mark on."""
        self._untraced.add_used(number)

    def add_lost(self, number: float) -> None:
        """Notes that a number has lost its mark."""
        if number % 1:
            self._lose_mark()
        else:
            self._untraced.add_lost(number)

    def add_constructed(self, leaves: Sequence[Any]) -> None:
        """Notes the arguments of a new tensor, of which none has a mark."""
        self._untraced.add_constructed(each for each in leaves if type(each) in (int, float))

    def is_lost(self, number: float) -> bool:
        """Returns whether a number is equal to a count that has lost its mark."""
        return number in self._untraced.lost

    def add_compiled_reading(self) -> None:
        """Notes that code which is being compiled takes local shards, with unknown values."""
        if not self._run.optimizers.is_in_step:
            self._has_compiled_reading = True
            self._lose_mark()
            self._add_unknown_reading()

    def _add_unknown_reading(self) -> None:
        # The rank makes the machines' readings differ.
        difference = 0 if self._run.models.have_equal_replicas else 1 + self._cluster.rank
        self._untraced.add_reading(0.0, 0.0, difference)
        self._untraced.has_lost_mark = True

    def _add_reading(self, values: Tensor) -> None:
        total = squares = 0.0
        # A program may export a shard of gigabytes, which must not be copied whole.
        for part in values.flatten().split(tile_size(values)):
            exact = part.cpu().real.double()
            total += exact.sum().item()
            squares += exact.dot(exact).item()
        difference = 0 if self._run.models.have_equal_replicas else total
        self._untraced.add_reading(total, squares, difference)

    def _marking_objects(self, serialize: Any) -> Any:
        def serialize_and_mark(value: Any, *args: Any, **kwargs: Any) -> Any:
            leaves = tree_leaves(value)
            plain = [each.plain_value for each in leaves if isinstance(each, Number)]
            value = tree_map(plain_number, value) if plain else value
            content, size = serialize(value, *args, **kwargs)
            has_shards = any(isinstance(each, Marked) for each in leaves) or np.isnan(plain).any()
            if has_shards or any(each is array() for each in leaves for array in self._arrays):
                marks.mark(content)
            floats = [each for each in leaves if type(each) is float]
            self._pickled = torch.from_numpy(np.array(floats)) if floats else None
            return content, size

        return serialize_and_mark

    def _on_call(self, call: Call) -> None:
        if call.group is self._column_group:  # which only lasgd uses
            return
        tensors = [each for each in tree_leaves(call.arguments) if isinstance(each, Tensor)]
        pickled, self._pickled = self._pickled, None
        if self._run.calls.spans_machines(call.group):
            is_sum = call.name in REDUCTIONS and _reduction_of(call) in ("SUM", "AVG")
            is_gathered = "gather" in call.name
            inputs = tree_leaves(call.arguments[1]) if is_gathered else tensors
            if is_sum or is_gathered:
                self._check_untraced(call, inputs[0] if pickled is None else pickled)
            elif call.name in REDUCTIONS:  # a maximum is right for any values of shards
                self._untraced.has_lost_mark = False
            for tensor in inputs:
                if isinstance(tensor, Marked):
                    self._prepare(tensor, call.name, is_sum, call.group)
        elif call.group is self.mesh_group:
            if call.name in REDUCTIONS:
                self._untraced.has_lost_mark = False
                if _reduction_of(call) == "SUM":
                    self._compare_rows(call, tensors[0])
        elif any(isinstance(each, Marked) for each in tensors):
            self._require_rows(call.group)
        for tensor in tree_leaves(call.arguments[:1]):
            if isinstance(tensor, Marked):  # the result is no longer this rank's own
                marks.unmark(tensor)

    def prepare_functional(self, name: str, arguments: Sequence[Any]) -> Sequence[Any]:
        """Returns the arguments with which a functional collective is right."""
        tensors, *options = arguments
        if name == "wait_tensor":
            return arguments
        group = options[-1]
        if isinstance(group, str):
            group = dist.distributed_c10d._resolve_process_group(group)  # pyright: ignore
        if not self._run.calls.spans_machines(group):
            return arguments
        is_reduction = name.startswith("all_reduce")
        if not name.endswith("_"):
            is_list = isinstance(tensors, list)
            tensors = [each.clone() for each in tensors] if is_list else tensors.clone()
        is_sum = is_reduction and options[0] in ("sum", "avg")
        for tensor in tree_leaves(tensors):
            if isinstance(tensor, Marked):
                self._prepare(tensor, "allreduce" if is_reduction else name, is_sum, group)
                marks.unmark(tensor)
        return tensors, *options

    def _require_rows(self, group: Any) -> None:
        """Raises ConfigurationError if a group has only a part of a machine."""
        ranks = set(ranks_of(group))
        rows = [node for node in self._cluster.nodes if ranks.intersection(node)]
        if sum(map(len, rows)) != len(ranks):
            self._refuse("a collective over only some ranks of a machine")

    def _prepare(self, tensor: Marked, name: str, is_sum: bool, group: Any) -> None:
        """Changes a marked input so that the collective is right, or raises ConfigurationError."""
        marks.follow_writes(tensor)
        values = marks.unmarked(tensor).data
        if name not in REDUCTIONS:
            # A flag or a mean means the same for any shard, and so does one rank's own statistic.
            is_statistic = tensor.plain_value is not None
            if not is_statistic or not (name == "broadcast" or _are_equal(values, tensor)):
                self._refuse(f"{name} over several machines")
            return
        self._require_rows(group)
        if not is_sum:
            return
        plain_value = tensor.plain_value
        # NaN stands for an unknown value. Only a program with marked numbers or `len` has any.
        may_be_unknown = Number.is_in_use or self._untraced.lost
        if plain_value is None or (may_be_unknown and (plain_value.isnan() > values.isnan()).any()):
            self._refuse("a sum that lasgd cannot trace")
        values.copy_(plain_value)

    def _check_untraced(self, call: Call, tensor: Tensor) -> None:
        """Stops a sum or a gather of numbers that may come from shards, although unmarked."""
        is_of_all = call.group.size() == dist.get_world_size()
        if not (is_of_all and self._run.calls.is_counted()):
            return
        self._sums["numbers"] += 1
        # The result of an earlier sum is equal on all machines, wherever it has come from.
        version = None if tensor.is_inference() else tensor._version
        is_result = version is not None and self._summed.get(tensor) == version
        self._summed[tensor] = version
        if isinstance(tensor, Marked) and tensor.plain_value is not None:
            marks.follow_writes(tensor)
            values = marks.unmarked(tensor).detach()
            tensor = values.where(values == tensor.plain_value, 0)  # its elements without a mark
        if is_result or not _may_hold_numbers(tensor):
            return
        site = self._untraced.find_site(hash_stack(), tensor)
        must_stop, own = self._untraced.select(site, tensor)
        if must_stop:
            self._refuse(UNTRACED_SUM)

        def compare(other: list[float] | None) -> None:
            if self._untraced.judge(site, own, other):
                self._refuse(UNTRACED_SUM)

        if own:
            self._compare_with_column(call, "numbers", own, compare)

    def _compare_rows(self, call: Call, tensor: Tensor) -> None:
        """Stops a sum over the parameters' mesh of values that come from data, such as a loss."""
        if self._run.optimizers.is_in_step or not _may_hold_numbers(tensor):
            return
        self._sums["rows"] += 1
        if not (self._compares_rows and self._run.models.have_equal_replicas):
            return
        own = tensor.flatten().double().tolist()

        def compare(other: list[float] | None) -> None:
            if other is None:
                self._compares_rows = False
            elif len(own) == len(other) and not np.allclose(own, other, equal_nan=True):
                raise ConfigurationError(f"rank {self._cluster.rank}: {SUM_OVER_ROW}")

        self._compare_with_column(call, "rows", own, compare)

    def _compare_with_column(
        self, call: Call, kind: str, own: list[float], compare: Callable[[list[float] | None], None]
    ) -> None:
        """Passes another machine's values to `compare` after the call, or None if it sends none."""
        peers = self._cluster.peers
        position = self._column.index(peers.rank)
        source = self._column[position - 1]
        target = self._column[(position + 1) % len(self._column)]
        key = str(self._sums[kind])
        peers.messenger.send(peers.contacts[target].name, kind, key, np.array(own).tobytes())

        def receive() -> None:
            name = peers.contacts[source].name
            message = peers.messenger.wait_receive(kind, key, PEER_WAIT_S, name)
            if message is None:
                compare(None)
            else:
                content = bytes(message)
                compare(np.frombuffer(content, count=len(content) // 8).tolist())

        call.afterwards.append(receive)

    def _refuse(self, what: str) -> NoReturn:
        raise ConfigurationError(
            f"rank {self._cluster.rank}: the program uses values of its local shards in {what}. "
            f"{REMEDY}"
        )


def _are_equal(values: Tensor, statistic: Any) -> bool:
    return bool(values.isclose(statistic.plain_value, rtol=0, atol=0, equal_nan=True).all())


def _may_hold_numbers(tensor: Tensor) -> bool:
    is_plain = type(tensor) is Tensor and tensor.layout is torch.strided
    is_number = tensor.is_floating_point() or tensor.dtype in (torch.int32, torch.int64)
    return is_plain and is_number and tensor.numel() <= MAX_STATISTIC_ELEMENTS


def _reduction_of(call: Call) -> str:
    options = call.arguments[-1]
    name = options.reduceOp.op.name if hasattr(options, "reduceOp") else "SUM"
    return "SUM" if name == "PREMUL_SUM" else name
