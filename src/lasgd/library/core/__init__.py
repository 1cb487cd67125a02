"""The state and arithmetic of model averaging, without I/O or threads of its own.

Real and simulated ranks run the same code. Each folder imports only from those below it:

    replica/       one rank's model: snapshots, corrections and merges
    run_state/     the progress, members and schedule that all ranks share
    update_rule/   outer momentum, the boost and the local hyperparameters
    weighting/     how much each rank counts in the mean
    status/        what every rank reports in each round
    samples/       which rank trains on which samples
    collectives/   what an algorithm can request, and how an all-reduce is compressed
    tensors/       a model as one flat vector, on the CPU or a GPU
"""
