"""Statistics, metrics logging, and checks that detect problems during a run.

What ranks report to each other travels in the status header of each round
(core/status/status_header.py).

    stats.py            `Averaging.stats`, and how to add a field to it
    metrics_logger.py   `Averaging.log`, and the thread that feeds the run folder and the trackers

The checks are independent of each other:

    stall_detector.py    a rank takes no local steps
    round_warnings.py    the link is too slow, or a round is held up
    parent_watchdog.py   torchrun was killed
    unlike_data.py       a rank's data is unlike that of the others

model_inputs.py has the forward hook through which checks see the training data.
"""
