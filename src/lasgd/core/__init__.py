"""The state and arithmetic of model averaging, without I/O or threads of its own.

Real and simulated ranks run the same code. Each entry imports only from the entries below it:

    subroutines    the final average, and other coroutines that several algorithms use
    model/         one rank's replica of the model: snapshots, corrections and merges
    agreement/     the progress, members and schedule that all ranks share
    update_rule/   the local hyperparameters and the outer momentum
    status/        what every rank reports in each round, and the ranks' weights in the mean
    samples/       which rank trains on which samples
    collectives/   what an algorithm can request, and how an all-reduce is compressed
    tensors/       a model as one flat vector, on the CPU or a GPU
"""
