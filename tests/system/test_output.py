"""A run survives errors on its standard output."""

import contextlib
import os
import subprocess
import sys

import pytest
from rich.console import Console

from lasgd.errors import LasgdError
from lasgd.system.output import FailSafeStream, fail_safe_output, print_line


def without_reader():
    reading, writing = os.pipe()
    os.close(reading)
    return os.fdopen(writing, "w")


def test_a_broken_pipe_is_recorded_and_not_raised():
    output = FailSafeStream(without_reader())
    assert output.lost is None
    output.write("one\n")
    output.flush()
    assert output.lost == "Broken pipe"
    output.write("two\n")
    output.flush()
    output.close()


def test_a_console_on_it_continues_too():
    with without_reader() as stream:
        output = FailSafeStream(stream)
        console = Console(file=output)
        console.print("one")
        console.print("two")
        assert output.lost == "Broken pipe"


@pytest.mark.skipif(not os.path.exists("/dev/full"), reason="needs /dev/full")
def test_a_full_disk_does_not_raise():
    with open("/dev/full", "w") as stream:
        output = FailSafeStream(stream)
        print("one", file=output, flush=True)
        assert output.lost == "No space left on device"


def test_other_attributes_come_from_the_wrapped_stream(capsys):
    with fail_safe_output() as output:
        assert output is not None and sys.stdout is output
        print("heard")
        assert output.isatty() is False and output.lost is None
    assert sys.stdout is not output
    assert capsys.readouterr().out == "heard\n"


def test_a_process_whose_reader_has_gone_ends_with_its_own_exit_code():
    """The interpreter flushes standard output when it ends, and makes it 120 if that fails."""
    program = (
        "from lasgd.system.output import fail_safe_output\n"
        "with fail_safe_output() as output:\n"
        "    print('x' * 100_000)\n"
        "assert output.lost == 'Broken pipe'\n"
    )
    with without_reader() as stream:
        ended = subprocess.run(
            [sys.executable, "-c", program], stdout=stream, stderr=subprocess.PIPE, timeout=60
        )
    assert (ended.returncode, ended.stderr) == (0, b"")


@pytest.mark.skipif(not os.path.exists("/dev/full"), reason="needs /dev/full")
def test_print_line_raises_on_a_full_disk(monkeypatch):
    stream = open("/dev/full", "w")  # noqa: SIM115 closing it would fail once more
    monkeypatch.setattr(sys, "stdout", stream)
    with pytest.raises(
        LasgdError, match="standard output cannot be written: No space left on device"
    ):
        print_line("results go to runs/one")
    with contextlib.suppress(OSError):
        stream.close()


def test_print_line_tells_a_closed_pipe_from_other_errors(monkeypatch):
    stream = without_reader()
    monkeypatch.setattr(sys, "stdout", stream)
    with pytest.raises(BrokenPipeError):
        print_line("results go to runs/one")
    with contextlib.suppress(OSError):
        stream.close()


def test_nested_blocks_share_one_wrapper(capsys):
    with fail_safe_output() as outer, fail_safe_output() as inner:
        assert inner is outer


def test_standard_error_survives_a_broken_pipe_too(monkeypatch):
    with without_reader() as stream:
        monkeypatch.setattr(sys, "stderr", stream)
        with fail_safe_output() as output:
            print("nobody hears this", file=sys.stderr, flush=True)
            assert output is not None and output.lost is None
        assert sys.stderr is stream


def test_without_standard_output_there_is_nothing_to_wrap(monkeypatch):
    monkeypatch.setattr(sys, "stdout", None)
    with fail_safe_output() as output:
        assert output is None and sys.stdout is None
