"""One training step of a DDP, FSDP2 or DeepSpeed program, from top to bottom.

    the program              `TrainingStep`
    model(x)                 `begin_forward` starts the clocks.
    loss.backward()          `wait_first_gradient` compares the ranks, runs the checks, and lets
                             switch.py choose the state. The wrapper then reduces the gradients
                             as that state says: exactly, compressed, or only within the machine.
    clip_grad_norm_(...)     `wait_norm_adjusted` returns a norm of DDP's size.
    optimizer.step()         `before_step` and `after_step` enclose it. While the run is averaged,
                             the stages of averaging/optimizer/step_hooks.py run in between. They
                             substitute the local hyperparameters (override.py), and call the
                             methods of states/averaged.py that merge the means.
    model.eval(), a save     `reading` may pause, and gives the model the mean of the replicas.

All ranks make the same synchronized backward passes, so within a training they change their state
there. One rank may run a forward pass alone, and a GradScaler may skip a step. Under ZeRO, all
ranks call every step, so its wrapper reports that as the backward pass. Averaging also ends with
its training (coordinator.py), and when the program registers a communication hook.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator, Mapping

from torch import Tensor, nn
from torch.optim import Optimizer

from lasgd.averaging.optimizer import step_hooks
from lasgd.ddp.checks.unlike_data import GradientComparison
from lasgd.ddp.choice.decision import Event
from lasgd.ddp.clipping.norm_decisions import NormExchange
from lasgd.ddp.interception.program_calls import Call
from lasgd.ddp.pauses.model_reads import Access
from lasgd.ddp.program.context import RunContext
from lasgd.ddp.program.optimizer_watch import Relation
from lasgd.ddp.program.wrapped_models import WrappedModel
from lasgd.ddp.ranks.reports import IterationTimes, Status
from lasgd.ddp.states.safe import SafeState
from lasgd.ddp.training.switch import Switch
from lasgd.system import pinned_memory
from lasgd.system.devices import is_capturing

FIRST_PASSES = 3
"""In the first passes of a training, no rank may lead, so that all decide without a delay."""
BYPASSED = (
    "training without LASGD, because the optimizer steps without a backward pass through the DDP "
    "wrapper. Unless the program reduces its gradients itself, each rank trains its own model"
)
BYPASSED_STEPS = 3
"""The optimizer steps without a pass after which BYPASSED is printed. A program may take fewer
steps before training, only to create the optimizer's state."""


class TrainingStep(step_hooks.StepStage):
    """The training thread calls it, and so do the hooks of a backward pass that it waits for."""

    def __init__(self, run: RunContext, on_first_forward: Callable[[WrappedModel], None]):
        self.run = run
        self.switch = Switch(run)
        self._on_first_forward = on_first_forward
        self._norms = NormExchange(run.cluster, run.lockstep, run.monitor.say, run.thread)
        self._is_timing = False
        self._has_new_pass = False
        self._remove_stage = step_hooks.add_global_stage(self)
        run.collectives.handlers.append(self._before_collective)

    # 1. The forward pass

    def begin_forward(self, model: WrappedModel) -> None:
        """Notes a forward pass with gradients. The first one of a training starts the clocks."""
        self.run.thread.claim()
        self._norms.end_probe()
        if not self._is_timing:
            self._on_first_forward(model)
            self.run.timer.restart(model.device)
            self._is_timing = True

    # 2. The backward pass

    def begin_backward(self, witness: Tensor) -> None:
        """Notes that a backward pass begins, which has not reached the parameter `witness` yet."""
        self.run.optimizers.add_backward(witness)

    def wait_first_gradient(self, model: WrappedModel) -> SafeState:
        """Begins a synchronized backward pass, at which the state may change. Collective.

        Returns what reduces the gradients, unless `model.is_averaged`. Raises PeerError.
        """
        run = self.run
        switch = self.switch
        model.expects_pass = False
        times = switch.end_iteration() if run.timer.begins_iteration(id(model)) else []
        self._has_new_pass = True
        run.models.add_pass()
        run.optimizers.add_pass(is_only_wrapper=len(run.models.in_use) == 1)
        pinned_memory.release_freed()  # of averaging that has ended
        if switch.is_exact_for_good:
            return switch.safe_state_of(model)

        if model.is_joining:  # on all ranks, so they need not compare their statuses first
            switch.enter_join()
        for statuses in self._wait_exchanged(self._collect_facts(model, times)):
            switch.timing.add_statuses(statuses)
            self._run_checks(statuses, model)
        if model not in run.models:  # it is trained along with a newer wrapper
            run.models.add_earlier(model)
            run.optimizers.expect_other_parameters()
            switch.move(Event.CHANGE)
        switch.wait_chosen(model)
        return switch.safe_state_of(model)

    def _collect_facts(self, model: WrappedModel, times: list[IterationTimes]) -> Status:
        status = self.run.optimizers.pop_status()._replace(times=times)
        if model.mode == "exact":
            status = status._replace(resumed=None)
        if comparison := self.comparison:
            status = status._replace(signs=comparison.pop())
        return self.switch.state.add_facts(self._norms.add_pass(status), model)

    def _wait_exchanged(self, status: Status) -> list[dict[int, Status]]:
        """Sends this rank's status. Returns those of all nodes at the passes that are now due."""
        run = self.run
        lead = self.switch.state.allowed_lead(run.timer.wrapper_count)
        if run.models.passes <= FIRST_PASSES:
            lead = 0
        run.lockstep.send(status)
        with run.timer.waiting():
            has_new_optimizer = self.switch.averaged and status.is_change_synchronized
            if has_new_optimizer and run.lockstep.wait_all_changed():
                lead = 0
            return run.lockstep.wait_compared(lead)

    def _run_checks(self, statuses: Mapping[int, Status], model: WrappedModel) -> None:
        """Reacts to what the nodes have reported at one pass. Each line may end the averaging."""
        switch = self.switch
        optimizers = self.run.optimizers
        if any(status.has_changed for status in statuses.values()):
            switch.move(Event.CHANGE)
        switch.apply(switch.state.judge(statuses))
        if not switch.averaged and not model.is_joining:
            optimizers.rates.follow(optimizers.averaged, statuses)
        if any(status.is_link_faster for status in statuses.values()):
            switch.wait_link_measured(model)
        self._norms.follow(statuses)
        switch.compare_data(statuses, model)

    @property
    def comparison(self) -> GradientComparison | None:
        """What looks for unlike data. The wrapper shows it the gradients before their reduction."""
        return self.switch.comparison

    # 3. Between the backward pass and the step

    def wait_norm_adjusted(self, norm: Tensor, count: int, gradients: Iterable[Tensor]) -> float:
        """Gives the `norm` of `count` parameters DDP's size, and returns the factor."""
        ratio = self.switch.state.read_norm_ratio(count, gradients)
        if ratio != 1:
            norm.mul_(ratio)
        if self.run.optimizers.is_in_step or self.switch.is_exact_for_good:
            return ratio
        averaged = self.switch.averaged
        step_s = averaged.averager.counters.step_s if averaged else None
        grid = next(iter(self.run.models)).grid
        return ratio * self._norms.wait_shared(norm, grid, step_s, self._timing_collective())

    def _before_collective(self, call: Call) -> None:
        """Counts a collective of the program, and times it if it delays an averaged step."""
        run = self.run
        earlier = run.calls.between_machines
        run.calls.add_call(call)
        is_delaying = self.switch.averaged and run.calls.between_machines > earlier
        if is_delaying and not run.timer.is_waiting:
            call.timing = self._timing_collective()

    @contextlib.contextmanager
    def _timing_collective(self) -> Iterator[None]:
        self.run.monitor.account.add_collective()
        with self.run.timer.spending("collectives_s"):
            yield

    # 4. The optimizer step

    def before_step(self, optimizer: Optimizer, has_closure: bool) -> None:
        """Begins the step of any optimizer, and finds out whether it updates a wrapper."""
        optimizers = self.run.optimizers
        self._norms.end_probe()
        relation = optimizers.recognize(optimizer)
        if relation is Relation.UNRELATED:
            return
        if relation is Relation.UNEXPECTED:
            # Its step takes no part in the rounds, so it had better begin from the mean.
            self.wait_read(None, Access.ALONE)
        # After the ranks' learning rates have come to differ, all step with those of rank 0.
        optimizers.rates.before_step(optimizer)
        optimizers.before_step(optimizer)

    def concerns(self, optimizer: Optimizer) -> bool:
        """Returns whether the optimizer updates a wrapper."""
        return self.run.optimizers.is_wrapped(optimizer)

    def before_closure(self, optimizer: Optimizer) -> None:
        """Notes that the program runs. Parts 1 to 3 may now follow, as they do in Lightning."""
        self.run.optimizers.before_closure()

    def after_closure(self, optimizer: Optimizer) -> None:
        """Notes that the optimizer runs again."""
        self._norms.end_probe()
        self.run.optimizers.after_closure()

    def abort_step(self, optimizer: Optimizer) -> None:
        """Ends a step whose closure has raised."""
        self.run.optimizers.abort_step()

    def after_step(self, optimizer: Optimizer) -> None:
        """Ends a step, and counts it."""
        run = self.run
        run.optimizers.rates.after_step()
        run.optimizers.after_step(optimizer)
        if any(is_capturing(model.device) for model in run.models):
            self.switch.allow_capture()
        elif self._has_new_pass:
            self._has_new_pass = False
            run.monitor.add_step()
            if comparison := self.comparison:
                comparison.add_step(is_averaged=self.switch.averaged is not None)
        elif run.optimizers.count_steps(optimizer) == BYPASSED_STEPS and not run.models.passes:
            run.monitor.say(BYPASSED)

    # 5. Evaluating and saving

    def reading(
        self, module: nn.Module | None, access: Access
    ) -> contextlib.AbstractContextManager[None]:
        """Returns a context in which the program reads a `module`, or any model.

        The wrappers report their own methods here. pauses/model_reads.py notices those of PyTorch.
        """
        return self.switch.state.reading(module, access)

    def wait_read(self, module: nn.Module | None, access: Access) -> None:
        """Like `reading`, for a read that has no duration."""
        with self.reading(module, access):
            pass

    # Between two trainings

    def begin_training(self) -> None:
        """Forgets the measurements, because the program trains other wrappers from now on."""
        self._is_timing = False
        self.switch.reset()

    def close(self) -> None:
        """Removes all hooks."""
        self._norms.end_probe()
        self._remove_stage()
        self.run.collectives.remove()
