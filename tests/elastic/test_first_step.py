"""The duration of a first step whose beginning lasgd has not seen."""

import time

import torch

import lasgd


def test_a_first_step_that_is_seen_only_from_the_optimizer_has_no_duration():
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    averaging = lasgd.attach(model, optimizer, samples=1000, batch_size=1)
    durations_s = []
    for _ in range(2):
        time.sleep(0.05)
        model.weight.sum().backward()  # a call of the model would start the clock
        optimizer.step()
        durations_s.append(averaging.runtime.counters.step_s)
    averaging.close()
    assert durations_s[0] == 0 and durations_s[1] >= 0.05
