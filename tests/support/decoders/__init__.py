"""Fuzz targets for everything that decodes bytes from another process. resilience/fuzz.py and the
tests run them.
"""

from decoders import checkpoints, exchanges, network, rounds, sync
from decoders.target import Target

TARGETS: dict[str, Target] = {
    target.name: target
    for module in (network, rounds, exchanges, checkpoints, sync)
    for target in module.TARGETS
}
