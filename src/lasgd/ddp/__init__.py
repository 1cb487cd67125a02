"""The drop-in: replacements for DDP, FSDP2 and DeepSpeed that do not wait for a slow network.

Start with training/step.py, which follows one training step. Each folder calls only those below
it in this list:

    __main__        `python -m lasgd.ddp`, which gives the wrappers to an unedited program
    patching        installs them; `bootstrap/` repeats that in child processes
    wrappers/       what the program calls; they report its forward and backward passes
    training/       the step, and the switch between the states
    states/         exact, compressed and averaged
    pauses/         gives the program the mean when it evaluates or saves
    marking/        keeps the program's collectives of its local shards right
    program/        its models and its optimizers
    checks/         take facts, and return why averaging would be wrong
    choice/         the table of legal moves, and the times that cause them
    clipping/       gives gradient norms the size that they have under DDP
    reporting/      the statistics, the printed lines and the run folder
    ranks/          the machines, their link, and the statuses that they exchange
    interception/   hooks into PyTorch that several of these need

A *pass* is a synchronized backward pass, in which DDP would all-reduce gradients. A *node* is the
ranks of one machine. The *plain program* is the program as it runs without lasgd.
"""
