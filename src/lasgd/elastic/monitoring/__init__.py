"""Statistics, metrics logging, and checks that detect problems during a run.

What ranks report to each other travels in the status header of each round (averaging/interface/status.py).

    stats            `Averaging.stats`, and how to add a field to it
    metrics_logger   `Averaging.log`, and the thread that feeds the run folder and the trackers

The checks are independent of each other:

    watchdogs        a rank takes no local steps, or torchrun was killed
    round_warnings   the link is too slow, a round is held up, or the ranks have unlike data
"""
