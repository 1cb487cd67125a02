"""The version of the package. The build and `lasgd --version` read it from here."""

from __future__ import annotations

__version__ = "0.1.0"
