"""Text on its way to a terminal: what a file's name holds is shown there, and never obeyed."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from rich.console import Console
from rich.segment import Segment

from lasgd.processes.output import escape_controls


class EscapingConsole(Console):
    """A rich console that shows control characters in texts as `escape_controls` writes them."""

    def render(self, *given: Any, **options: Any) -> Iterator[Segment]:
        """What rich makes of something printable. Its own control codes pass, because they are marked."""
        for text, style, control in super().render(*given, **options):
            yield Segment(text if control else escape_controls(text), style, control)
