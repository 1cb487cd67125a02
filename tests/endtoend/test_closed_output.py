"""`lasgd train` when nobody takes its output: piped into a command that ends, or started without
any.
"""

import os

import pytest

from lasgd.records.folder.run_info import read_run
from training_runs import running
from warm_python import Python
from wide_model import WIDE

pytestmark = [pytest.mark.slow, pytest.mark.processes]

TRAIN = ("-m", "lasgd", "train", "--ranks", "2", *WIDE, "--samples", "600")
QUICK = ("--evaluations", "1", "--checkpoints", "0", "--workers", "0", "--out", "run")


def test_a_pipe_that_ends_does_not_end_the_run(tmp_path):
    """Neither one of both streams, as in `2>&1 | head -1`."""
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    with running(
        Python(*TRAIN, *QUICK, cwd=tmp_path, environment=os.environ, out=pipe)
    ) as training:
        with open(pipe) as output:
            assert any(line.startswith("training wide_model:Net") for line in output)
        assert training.wait(90) == 0
    assert read_run(tmp_path / "run").status == "finished"


WITHOUT_STREAMS = """
import os, sys
from lasgd.__main__ import main

os.closerange(0, 3)
sys.stdin = sys.stdout = sys.stderr = None  # as a new interpreter has it after `<&- >&- 2>&-`
raise SystemExit(main())
"""


def test_a_run_needs_no_standard_streams(tmp_path):
    (tmp_path / "without_streams.py").write_text(WITHOUT_STREAMS)
    command = ("without_streams.py", *TRAIN[2:], *QUICK)
    with running(
        Python(*command, cwd=tmp_path, environment=os.environ, out=tmp_path / "said")
    ) as training:
        assert training.wait(90) == 0
    assert read_run(tmp_path / "run").status == "finished"
