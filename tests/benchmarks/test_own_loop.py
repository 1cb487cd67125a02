"""Tests the script patching and the bars of own_loop.py."""

from __future__ import annotations

import pytest


@pytest.mark.parametrize("ddp", [False, True])
@pytest.mark.parametrize("optimizer", ["adamw", "sgd"])
def test_only_what_is_compared_is_changed_in_the_example(optimizer, ddp):
    from accuracy.own_loop_rank import RunConfig, patch_script

    script, text = patch_script(RunConfig(optimizer, [], ddp=ddp))
    changed = {*text.splitlines()} - {*script.read_text(encoding="utf-8").splitlines()}
    assert len(changed) == ddp + (optimizer == "sgd")
    assert ("lasgd" in text) != ddp


def test_each_seed_is_compared_with_ddp_of_the_same_seed():
    from accuracy.own_loop import bar

    record = {"optimizer": "adamw", "late_steps": 10, "loss": [1.0, 3.15]}
    judged = bar(record, [1.0, 3.0])
    assert judged.value == pytest.approx(1.025) and judged.value_range == pytest.approx((1.0, 1.05))
    assert judged.holds is False
