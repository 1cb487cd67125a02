"""The statistics of a run of `attach`, and the checks that warn of its problems.

stats            `Averaging.stats`, and how to add a field to it
watchdogs        a rank takes no local steps, or torchrun was killed
round_warnings   the link is too slow, or a round is held up
component        the interface of what begins and ends with a run
"""
