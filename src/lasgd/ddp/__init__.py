"""The drop-in: replacements for DDP, FSDP2 and DeepSpeed that do not wait for a slow network.

    __main__        `python -m lasgd.ddp`, which gives all three to an unedited program
    patching        makes the replacements; `bootstrap/` repeats them in child processes
    wrappers/       the replacements
    choice/         switches all ranks between exact, compressed and averaged steps
    pauses/         gives the program the mean when it evaluates or saves
    checks/         find the programs and the ranks for which averaging would be wrong
    reporting/      the statistics, the printed lines and the run folder
    ranks/          the machines, their link, and lasgd's connections between them
    interception/   changes to PyTorch that several of these need

A *pass* is a backward pass in which DDP would all-reduce gradients. All ranks of a correct DDP
program make the same passes, so they can agree to switch at a pass. In the *safe state*, which is
exact or compressed, all ranks have one gradient and one model.
To the coordinator, a sharded model is a wrapper too.
"""
