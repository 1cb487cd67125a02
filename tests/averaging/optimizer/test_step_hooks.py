"""The stages of a step run in their order, within the program's own hooks."""

import pytest
import torch

from lasgd.averaging.optimizer.step_hooks import (
    Order,
    StepStage,
    add_global_stage,
    add_stage,
    remove_stage,
)


class Recorded(StepStage):
    def __init__(self, name, events):
        for method in ("before_step", "before_closure", "after_closure", "after_step"):
            setattr(self, method, lambda *_, method=method: events.append(f"{name} {method}"))


@pytest.fixture
def optimizer():
    return torch.optim.SGD([torch.ones(1)])


def test_the_order_is_the_documented_one_whenever_stages_and_hooks_were_added(optimizer):
    events = []
    optimizer.register_step_post_hook(lambda *_: events.append("post hook"))
    add_stage(optimizer, Order.LOCAL_STEP, Recorded("local", events))
    add_stage(optimizer, Order.HYPERPARAMETERS, Recorded("rates", events))
    optimizer.register_step_pre_hook(lambda *_: events.append("pre hook"))
    optimizer.step()
    events.clear()
    remove = add_global_stage(Recorded("global", events))
    optimizer.step(lambda: events.append("closure"))
    remove()
    assert events == [
        *("global before_step", "pre hook", "rates before_step", "local before_step"),
        *("local before_closure", "rates before_closure", "global before_closure", "closure"),
        *("global after_closure", "rates after_closure", "local after_closure"),
        *("rates after_step", "local after_step", "post hook", "global after_step"),
    ]


def test_a_closure_may_remove_one_stage_and_add_another(optimizer):
    events = []
    earlier = Recorded("earlier", events)
    add_stage(optimizer, Order.LOCAL_STEP, earlier)

    def closure():
        add_stage(optimizer, Order.LOCAL_STEP, Recorded("later", events))
        remove_stage(optimizer, earlier)

    optimizer.step(closure=closure)
    assert events == ["earlier before_step", "earlier before_closure", "later after_step"]
