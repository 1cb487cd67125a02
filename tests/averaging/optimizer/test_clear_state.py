"""An optimizer whose state has been cleared begins like a new one."""

import pytest
import torch

from lasgd.averaging.optimizer.inspection import clear_state


@pytest.mark.parametrize("count", [7, torch.tensor([7])], ids=["number", "tensor"])
def test_a_step_count_in_the_group_is_cleared_along_with_the_moments(count):
    optimizer = torch.optim.Adam([{"params": [torch.zeros(1)], "step": count}])
    clear_state(optimizer)
    assert optimizer.param_groups[0]["step"] == 0
    assert type(optimizer.param_groups[0]["step"]) is type(count)
