"""Rich consoles that write plain text into memory."""

import io

from rich.console import Console


def make_console(terminal: bool = False, width: int = 100) -> Console:
    return Console(
        file=io.StringIO(),
        force_terminal=terminal,
        width=width,
        color_system=None,
        legacy_windows=False,
    )


def written(console: Console) -> str:
    """Returns everything that has been printed to a console from `make_console`."""
    assert isinstance(console.file, io.StringIO)
    return console.file.getvalue()
