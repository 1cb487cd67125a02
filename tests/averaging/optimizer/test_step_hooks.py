"""The stages of a step run in their order, within the program's own hooks."""

import pytest
import torch

from lasgd.averaging.optimizer.step_hooks import Order, StepStage, add_stage, remove_stage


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
    add_stage(optimizer, Order.WATCH, Recorded("watch", events))
    optimizer.register_step_pre_hook(lambda *_: events.append("pre hook"))
    optimizer.step()
    events.clear()
    optimizer.step(lambda: events.append("closure"))
    assert events == [
        *("pre hook", "watch before_step", "local before_step"),
        *("local before_closure", "watch before_closure", "closure"),
        *("watch after_closure", "local after_closure"),
        *("local after_step", "watch after_step", "post hook"),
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
