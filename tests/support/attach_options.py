"""Lets tests and benchmarks pass all options of `lasgd.attach` as flat keyword arguments."""

from dataclasses import fields, replace
from typing import Any

from lasgd import AveragingConfig


def attach_arguments(**options: Any) -> dict[str, Any]:
    """Returns keyword arguments for `attach`, with the fields of `AveragingConfig` in `config`."""
    overrides = {
        field.name: options.pop(field.name)
        for field in fields(AveragingConfig)
        if field.name in options
    }
    config = options.get("config") or AveragingConfig()
    return options | {"config": replace(config, **overrides)}
