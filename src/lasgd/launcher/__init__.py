"""Starts and supervises the ranks of one machine, for `lasgd run` and `lasgd train`.

    processes   child processes, their command lines, GPUs and output
    network     how the machines of a run find each other, and why they do not
    ddp         runs of a DDP program, whose ranks start and end together
    elastic     runs of a script that calls `attach`, whose ranks come and go
    ray         elastic runs under Ray Train

Each imports only from those above it.
"""
