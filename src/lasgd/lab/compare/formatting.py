"""Formats numbers with their units for result tables.

A missing value (None) is formatted as a dash.
"""

from __future__ import annotations


def format_number(value: float | None, spec: str = ",.0f") -> str:
    """Formats a number with a Python format spec, by default as `1,234`."""
    return "-" if value is None else f"{value:{spec}}"


def format_seconds(value: float | None) -> str:
    """Formats a duration in seconds as `7.50 s`, `12.3 s` or `1,234 s`."""
    if value is None:
        return "-"
    if value >= 1000:
        return f"{value:,.0f} s"
    if value >= 10:
        return f"{value:.1f} s"
    return f"{value:.2f} s"


def format_short_time(seconds: float) -> str:
    """Formats a short duration in a suitable unit: `1.5 s`, `20 ms` or `7 us`."""
    if seconds >= 1:
        return f"{seconds:.3g} s"
    if seconds >= 1e-3:
        return f"{seconds * 1e3:.3g} ms"
    return f"{seconds * 1e6:.3g} us"


def format_percent(fraction: float | None, digits: int = 1) -> str:
    """Formats a fraction as a percentage: 0.871 becomes `87.1 %`."""
    return "-" if fraction is None else f"{fraction * 100:.{digits}f} %"


def format_bytes(value: float | None) -> str:
    """Formats a number of bytes in a decimal unit, such as `1.6 MB`."""
    if value is None:
        return "-"
    for unit in ("B", "kB", "MB", "GB"):
        if value < 1000:
            if unit == "B" or value >= 100:
                return f"{value:.0f} {unit}"
            return f"{value:.1f} {unit}"
        value /= 1000
    return f"{value:.1f} TB"
