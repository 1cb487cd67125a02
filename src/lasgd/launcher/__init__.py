"""Starts and supervises the ranks of one machine, for `lasgd run` and `lasgd train`.

    processes   child processes, their command lines, GPUs and output
    network     connects the machines of a run, and diagnoses failed connections
    ddp         runs of a DDP program, whose ranks start and end together
    elastic     runs of a script that calls `attach`, whose ranks may join and leave
    ray         elastic runs under Ray Train

Each of these modules imports only from the modules listed above it.
"""
