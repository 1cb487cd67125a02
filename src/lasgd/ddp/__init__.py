"""A replacement for DistributedDataParallel that does not wait for a slow network.

    wrapper       the class `lasgd.DistributedDataParallel`
    __main__      `python -m lasgd.ddp`, which gives that class to an unedited program
    coordinator   switches all ranks between exact DDP and averaging
    reduction     what one wrapper does with its gradients
    engine        the runtime of `attach`, with a fixed group and no budget
    lockstep      limits how far a rank may lead, and notices ranks that differ or are lost

A *pass* is a backward pass in which DDP would all-reduce gradients. All ranks of a correct DDP
program make the same passes, so that is where they can agree on a change.
"""
