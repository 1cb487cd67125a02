"""The form of a fuzz target and of its inputs, and mutations that keep an input's structure.

An input is a sequence of messages, each of which consists of frames. Separators delimit both, so
that byte-level mutations can add and remove them.
"""

import contextlib
import json
import logging
import math
import random
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from lasgd.errors import LasgdError, escape_controls
from lasgd.network.messaging.protocol import encode

FOUND = Path(__file__).parent / "found"
"""Inputs that have once made a target fail, in files whose names begin with that of the target."""

_BETWEEN_MESSAGES, _BETWEEN_FRAMES = b"\x1e\x1d\x1e", b"\x1f\x1d\x1f"
_NUMBERS = (0, 1, 2, 3, -1, 255, 4096, 2**31 - 1, 2**40, 2**53, 2**63 - 1, -(2**63), 10**70)
_FLOATS = (0.5, 1e-12, 1e-19, 5e-324, 1e9, 1e39, 1e308, math.inf, -math.inf, math.nan)
_TEXTS = (
    "",
    "..",
    "../x",
    "/x",
    "a\\..\\..\\x",
    "C:x",
    "a/NUL.txt",
    "a/b",
    "\x1b[2J",
    "\ud800",
    "\0",
    "x" * 300,
)
_EXTREMES = (None, True, False, [], {}, *_NUMBERS, *_FLOATS, *_TEXTS)


class EndOfInput(Exception):
    """The code under test waits for a message, and the input has no more."""


@dataclass(frozen=True)
class Target:
    """A decoder together with the code that uses its results."""

    name: str
    prepare: Callable[[], AbstractContextManager[Callable[[bytes], None]]]
    """Sets the target up once, and provides the function that processes one input."""
    seeds: Callable[[], list[bytes]]
    """Returns valid inputs, the same at every call."""

    def found(self) -> list[bytes]:
        """Returns the inputs that have once made this target fail."""
        return [path.read_bytes() for path in sorted(FOUND.glob(f"{self.name}-*"))]

    @contextlib.contextmanager
    def running(self) -> Iterator[Callable[[bytes], bool]]:
        """Provides a function that returns whether an input was accepted, and raises for anything
        but a clean error.
        """
        with self.prepare() as process:

            def run(data: bytes) -> bool:
                try:
                    process(data)
                except (LasgdError, EndOfInput) as error:
                    assert_printable(str(error))
                    return False
                return True

            logging.disable(logging.WARNING)
            try:
                yield run
            finally:
                logging.disable(logging.NOTSET)


def assert_printable(text: str) -> None:
    assert text == escape_controls(text), f"{text!r} would control a terminal"


def message(*frames: Any) -> bytes:
    """Joins frames to a message. Those that are not bytes are encoded as JSON."""
    return _BETWEEN_FRAMES.join(
        frame if isinstance(frame, bytes) else encode(frame) for frame in frames
    )


def sequence(*messages: Any) -> bytes:
    """Joins messages to an input. Those that are not bytes are encoded as JSON."""
    return _BETWEEN_MESSAGES.join(map(message, messages))


def messages_of(data: bytes) -> list[bytes]:
    return data.split(_BETWEEN_MESSAGES)


def frames_of(content: bytes) -> list[bytes]:
    return content.split(_BETWEEN_FRAMES)


def mutate(data: bytes, generator: random.Random) -> bytes:
    """Repeats or removes one message of an input, or changes one of its JSON values or bytes."""
    messages = messages_of(data)
    index, choice = generator.randrange(len(messages)), generator.random()
    if choice < 0.05:
        messages.insert(generator.randrange(len(messages) + 1), messages[index])
    elif choice < 0.1:
        del messages[index]
    else:
        frames = frames_of(messages[index])
        position = generator.randrange(len(frames))
        frames[position] = _mutate_frame(frames[position], generator)
        messages[index] = _BETWEEN_FRAMES.join(frames)
    return _BETWEEN_MESSAGES.join(messages)


def _mutate_frame(frame: bytes, generator: random.Random) -> bytes:
    try:
        root = [json.loads(frame.decode())]
        container, key = _choose_place(root, generator)
    except (ValueError, RecursionError):
        at = generator.randrange(len(frame) + 1)
        return (
            frame[:at]
            + generator.randbytes(generator.randrange(3))
            + frame[at + generator.randrange(3) :]
        )
    value, choice = container[key], generator.random()
    if choice < 0.05 and container is not root:
        del container[key]
    elif choice < 0.1 and isinstance(container, list):
        container.insert(key, value)
    elif isinstance(value, bool) and choice < 0.8:
        container[key] = not value
    elif isinstance(value, int | float) and choice < 0.4:
        container[key] = generator.choice([value + 1, value - 1, 10 * value])
    elif isinstance(value, int | float) and choice < 0.9:
        container[key] = generator.choice(_NUMBERS + _FLOATS)
    elif isinstance(value, str) and choice < 0.9:
        container[key] = generator.choice(["", value]) + generator.choice(_TEXTS)
    else:
        container[key] = generator.choice(_EXTREMES)
    return encode(root[0])


def _choose_place(container: Any, generator: random.Random) -> tuple[Any, Any]:
    """Returns the list or dict and the key of a value in parsed JSON, which is usually a number or
    a string.
    """
    key = generator.choice(
        list(container) if isinstance(container, dict) else range(len(container))
    )
    value = container[key]
    if value and isinstance(value, list | dict) and generator.random() < 0.93:
        return _choose_place(value, generator)
    return container, key
