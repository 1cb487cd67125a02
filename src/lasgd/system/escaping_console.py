"""A rich console that is safe for untrusted text.

It is a separate module because the library must not import rich.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from rich.console import Console
from rich.segment import Segment

from lasgd.errors import escape_controls


class EscapingConsole(Console):
    """A rich console that escapes control characters, with which text could control a terminal."""

    def render(self, *args: Any, **kwargs: Any) -> Iterator[Segment]:
        """Renders an object to segments and escapes their text.

        Rich's own control codes are left unchanged.
        """
        for text, style, control in super().render(*args, **kwargs):
            if not control:
                text = escape_controls(text)
            yield Segment(text, style, control)
