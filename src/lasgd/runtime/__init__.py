"""Runs an algorithm on a real rank, through optimizer hooks and background threads.

Read these modules first, in this order:

    averaging.py      `Averaging`, the object that a training loop calls
    training_loop.py  implements `Averaging`: start, step boundary, `close` and the leader
    construction.py   the constructor, which `attach` and the drop-in both call
    run_plan.py       its arguments, and the decisions from which the workers are built
    workers.py        creates the replica, the threads and the monitors, and connects them
    engine/           executes the algorithm: the step driver and the communicator thread
    run_ending.py     takes a rank from the end of its training loop to the final average

The other packages:

    optimizer/    hooks that detect step boundaries and substitute local hyperparameters
    data/         `Averaging.batches`, which divides the samples among the ranks
    membership/   keeps the replicas consistent at the start, and when ranks come and go
    nodes/        the role of a rank, which is alone or part of a multi-GPU node
    lifecycle/    the phases of a run, and the interface of everything that starts and ends with it
    monitoring/   statistics, metrics logging, and checks for problems

The other modules each implement one feature:

    mean_model.py              `Averaging.mean_model` and `Averaging.mean_weights`
    usage_checks.py            warns of DDP habits that would silently cost accuracy
    seeding.py                 gives each rank different random numbers
"""
