"""Formats the results of `lasgd doctor` as Markdown that is safe to publish."""

from __future__ import annotations

import contextlib
import getpass
import platform
import re
import socket
from collections.abc import Sequence

import torch

from lasgd.commands.diagnostics.host_checks import DiagnosticResult
from lasgd.library.system import host

PUBLIC_HOST_TOPICS = ("versions", "extras", "CPUs", "GPUs", "open files")
"""The details of the other checks of a host are names, addresses and folders."""

_PATH = re.compile(r"(?<![\w/])(?:[A-Za-z]:\\|/)(?:[^\\/'\"\n]+[\\/])+")  # without the file's name
_ADDRESS = re.compile(r"\b\d{1,3}(?:\.\d{1,3}){3}\b|\[[0-9a-fA-F:]*:[0-9a-fA-F:]*(?:%\w+)?\]")


def format_report(host: Sequence[DiagnosticResult], devices: Sequence[DiagnosticResult]) -> str:
    """Returns a table of the results of `check_host` and `check_devices`."""
    lines = ["| check | result | details |", "|---|---|---|"]
    lines.append(_row(DiagnosticResult("system", _describe_system())))
    for result in host:
        if result.topic in PUBLIC_HOST_TOPICS:
            lines.append(_row(result))
        elif result.is_error:
            lines.append(_row(DiagnosticResult(result.topic, "", is_error=True)))
    for result in devices:
        detail = _anonymize(result.detail) if result.is_error else result.detail
        lines.append(_row(DiagnosticResult(result.topic, detail, is_error=result.is_error)))
    return "\n".join(lines)


def _describe_system() -> str:
    description = f"{host.NAME} {platform.release()} on {platform.machine()}"
    if torch.version.hip:
        return f"{description}, PyTorch for ROCm {torch.version.hip}"
    if torch.version.cuda:
        return f"{description}, PyTorch for CUDA {torch.version.cuda}"
    return description


def _row(result: DiagnosticResult) -> str:
    status = "**error**" if result.is_error else "ok"
    detail = re.sub(r"[\x00-\x1f\x7f-\x9f]", " ", result.detail).replace("|", "\\|")
    return f"| {result.topic} | {status} | {detail} |"


def _anonymize(message: str) -> str:
    """Removes folders, addresses and the names of the user and the host from an error message."""
    message = _PATH.sub(".../", message)
    message = _ADDRESS.sub("ADDRESS", message)
    names = {socket.gethostname(): "HOST"}
    with contextlib.suppress(KeyError, OSError, ImportError):  # the user may have no name
        names[getpass.getuser()] = "USER"
    for name, replacement in names.items():
        message = re.sub(rf"\b{re.escape(name)}\b", replacement, message)
    return message
