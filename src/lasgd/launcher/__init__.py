"""Starts and supervises the ranks of one machine, for `lasgd run` and `lasgd train`.

    processes   child processes, their command lines, GPUs and output
    network     connects the machines of a run, and diagnoses failed connections
    control     the agent of each machine, and the first machine's registry of all agents
    sync        copies checkpoints between the private folders of the machines
    ddp         the policy for a DDP program: a failure restarts all ranks
    elastic     the policy for a script that calls `attach`: a failure restarts one node
    ray         elastic runs under Ray Train

Each of these modules imports only from the modules listed above it.
"""
