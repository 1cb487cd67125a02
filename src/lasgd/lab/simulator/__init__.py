"""A discrete-event simulator that runs the real algorithms with modeled step times and links.

Read the modules in this order:

    simulation          the Python API: configuration and construction
    virtual_clock       the event queue
    rank_state          the state of each rank and of its coroutines
    driver              runs the coroutines and answers their requests
    all_reduce          the values that an all-reduce returns
    costs               the CPU time of communication, and how DDP overlaps it with computation
    recipe_run          trains the image recipe in virtual time and writes a run folder

`messages` and `bandwidth_sharing` model messages between pairs of ranks.
"""
