"""A replacement for DistributedDataParallel that does not wait for a slow network.

    wrapper       the class `lasgd.DistributedDataParallel`
    __main__      `python -m lasgd.ddp`, which gives that class to an unedited program
    patching      replaces PyTorch's class; `bootstrap/` repeats that in child processes
    registration  connects each new wrapper to the coordinator of its process
    coordinator   switches all ranks between exact DDP and averaging
    reduction     reduces the gradients of one wrapper, over all ranks or within a node
    engine        the runtime of `attach`, with a fixed group and no budget
    lockstep      limits how far a rank may run ahead, and detects ranks that differ or are lost
    handshake     compares the ranks and measures the link, in the wrapper's constructor
    machines      groups the ranks into nodes, and opens lasgd's connections between them
    timing        estimates whether averaging would be faster than exact DDP
    optimizers    finds the program's optimizers, and resets them when averaging ends
    unlike_data   detects ranks whose data has different distributions
    notices       prints messages for the user

A *pass* is a backward pass in which DDP would all-reduce gradients. All ranks of a correct DDP
program make the same passes, so they can agree to switch between exact DDP and averaging at a pass.
"""
