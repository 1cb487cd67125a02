"""The benchmark of what averaging costs a GPU, on a tiny model."""

import pytest

from overhead import device_costs
from simulated_devices import needs_simulated_device


@needs_simulated_device
@pytest.mark.slow
@pytest.mark.processes
def test_rounds_and_checkpoints_stay_within_their_launches_waits_and_memory():
    assert device_costs.main(["--quick"]) == 0
