"""A model of a megabyte whose step takes a quarter of the time of cnn4's, for runs that are about
something else.
"""

from torch import nn

WIDE = ("--model", "wide_model:Net")
BYTES = 4 * (64 * 4096 + 4096 + 4096 * 10 + 10)
"""Of its parameters, with ten classes."""


class Net(nn.Sequential):
    def __init__(self, num_classes: int):
        super().__init__(nn.Flatten(), nn.Linear(64, 4096), nn.ReLU(), nn.Linear(4096, num_classes))
