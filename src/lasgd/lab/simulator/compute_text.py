"""The language of the option --compute, which says how long the local steps of a simulated run take.

100ms                              every step takes 100 ms
lognormal=100ms,sigma=0.2          random times with this median; 68 % are within a factor of exp(sigma) of it
trace=FILE                         measured times, from a run's timeline.json.gz or a CSV with the columns rank, step_s
...+straggler=last:4x+stall=1s@1%  slow ranks and stalls as in --condition, added to any of these
"""

from __future__ import annotations

import os.path
import re

from lasgd.errors import unknown
from lasgd.lab.cluster import spec as conditions
from lasgd.lab.cluster.compute_models import ComputeModel, ConstantStepTime, LogNormalStepTime, RecordedStepTimes
from lasgd.lab.cluster.spec_syntax import Reader
from lasgd.lab.cluster.step_time_files import read_step_times
from lasgd.lab.simulator.conditions import slowed

_READ = Reader("compute")
_EXAMPLE = "100ms, lognormal=100ms,sigma=0.2 or trace=FILE"
_LOG_NORMAL_EXAMPLE = "lognormal=100ms,sigma=0.2"
_TRACE_EXAMPLE = "trace=runs/first/timeline.json.gz"
_SLOWING = ("straggler", "stall")
_TIMES = ("lognormal", "trace")


def parse_compute(text: str, world_size: int, seed: int) -> ComputeModel:
    """The compute model that `text` describes, with the run's `seed`. Reads the file that `trace=` names.

    Upper and lower case mean the same, except in the file's name. Raises ConfigurationError, which shows the part that
    cannot be understood and an example, and DataError where the file does not hold step times.
    """
    times, slowing = _split(text)
    for part in slowing:
        name = part.partition("=")[0].strip()
        if name in _TIMES:
            _READ.refuse(part, f"step times are given twice in {text!r}", "one of " + _EXAMPLE)
        if name not in _SLOWING:
            raise unknown(f"compute {text!r}: part", name, _SLOWING)
    model = _model(text, times, seed)
    return slowed(model, conditions.parse_condition("+".join(slowing)), world_size, seed) if slowing else model


def _split(text: str) -> tuple[str, list[str]]:
    """Splits `text` at each `+` into the step times and the parts that slow them down; a file's name may hold `+`."""
    words = text.split("+")
    if not words[0].strip().casefold().startswith("trace"):
        words = text.casefold().split("+")
        return words[0].strip(), [word.strip() for word in words[1:]]
    names = ["+".join(words[: n + 1]) for n in range(len(words))]
    n = next((n for n in reversed(range(len(words))) if os.path.isfile(_file(names[n]))), 0)
    return names[n].strip(), [word.strip().casefold() for word in words[n + 1 :]]


def _file(part: str) -> str:
    return part.partition("=")[2].strip()


def _model(text: str, part: str, seed: int) -> ComputeModel:
    name, equals, value = (word.strip() for word in part.partition("="))
    if not equals:
        if name in _TIMES:
            _READ.refuse(part, f"`{name}` needs a value", _TRACE_EXAMPLE if name == "trace" else _LOG_NORMAL_EXAMPLE)
        return ConstantStepTime(_READ.duration_s(part or text, name, _EXAMPLE))
    if name.casefold() == "trace":
        if not value:
            _READ.refuse(part, "no file is named", _TRACE_EXAMPLE)
        return RecordedStepTimes(read_step_times(value))
    if name in _SLOWING:
        _READ.refuse(part, "the time of a step comes first", f"100ms+{part}")
    if name != "lognormal":
        raise unknown(f"compute {text!r}: part", name, (*_TIMES, *_SLOWING))
    median, *options = (word.strip() for word in value.split(","))
    for option in options:
        key = option.partition("=")[0].strip()
        if key != "sigma":
            raise unknown(f"compute part {part!r}: option", key, ["sigma"])
    if len(options) > 1:
        _READ.refuse(part, "sigma is given twice", _LOG_NORMAL_EXAMPLE)
    sigma = options[0].partition("=")[2].strip() if options else ""
    if not re.fullmatch(r"\d{1,9}\.?\d*|\.\d+", sigma, re.ASCII):
        _READ.refuse(part, f"sigma is {sigma!r}, not a positive decimal number", _LOG_NORMAL_EXAMPLE)
    return LogNormalStepTime(_READ.duration_s(part, median, _LOG_NORMAL_EXAMPLE), float(sigma), seed)
