"""The faults that occur inside a helper's program. Each one creates the file `fired`."""

import ctypes
import gc
import time
from pathlib import Path

import torch


def inject(fault, step, optimizer):
    """Call it before every step. `fault` is "" or "KIND FIRST_STEP STRENGTH"."""
    if not fault:
        return
    kind, first_step, strength = fault.split()
    age = step - int(first_step)
    if age >= 0:
        Path("fired").touch()
        KINDS[kind](optimizer, age, float(strength))


def _parameters(optimizer):
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def _instances(name):
    return [each for each in gc.get_objects() if type(each).__name__ == name]


def _scale_updates(optimizer, factor):
    # Adam is indifferent to the size of gradients, but not to that of its first moment.
    for parameter in _parameters(optimizer):
        parameter.grad.mul_(factor)
        if "exp_avg_sq" in optimizer.state[parameter]:
            optimizer.state[parameter]["exp_avg"].add_(parameter.grad, alpha=0.1)
            parameter.grad.div_(factor)


def _pause(optimizer, age, strength):
    if age == 0:
        ctypes.PyDLL(None).sleep(round(1 + 29 * strength))  # this holds the GIL


def _hang(optimizer, age, strength):
    time.sleep(3600)


def _raise(optimizer, age, strength):
    raise RuntimeError("out of memory")


def _nan(optimizer, age, strength):
    if age == 0 or strength > 0.5:
        _parameters(optimizer)[0].grad.fill_(torch.nan)


def _huge_update(optimizer, age, strength):
    _scale_updates(optimizer, 10 ** (1.5 + 5 * strength))


def _diverge(optimizer, age, strength):
    _scale_updates(optimizer, (1.02 + 0.2 * strength) ** min(age, 300))


def _overwrite(optimizer, age, strength):
    if age % 20 == 0:
        _parameters(optimizer)[0].data.normal_(std=10 * strength)


def _malformed_message(optimizer, age, strength):
    if age % 20 == 0:
        [helper] = _instances("Helper")
        helper._channel._messenger.send(helper._main, "control", "", b'{"type": 7')


def _malformed_header(optimizer, age, strength):
    if age % 20 == 0:
        for counters in _instances("RankCounters"):
            counters.add_wait(float("inf"))


KINDS = {
    "pause": _pause,
    "hang": _hang,
    "exception": _raise,
    "nan": _nan,
    "huge_update": _huge_update,
    "divergence": _diverge,
    "overwrite": _overwrite,
    "malformed_message": _malformed_message,
    "malformed_header": _malformed_header,
}
