"""A discrete-event simulator that runs the real algorithms with modeled step times and links.

Read the modules in this order:

    simulation          the Python API: configuration and construction
    virtual_clock       the event queue
    rank_state          the state of each rank and of its coroutines
    cluster             runs the coroutines and answers their requests
    all_reduce          the values that an all-reduce returns
    cpu_cost            the CPU time that it takes
    batches             the order of the simulated ranks' training batches
    replica_distance    the model that is evaluated, and how far apart the replicas are
    recipe_run          trains the image recipe in virtual time and writes a run folder

`point_to_point` and `bandwidth_sharing` model messages between pairs of ranks, and `ddp_buckets`
models DDP.
"""
