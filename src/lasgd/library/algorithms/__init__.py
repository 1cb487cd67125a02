"""The training algorithms, one module each, written as coroutines without I/O or threads.

An algorithm yields requests such as "compute a gradient" or "all-reduce these values"
(core/collectives/algorithm_requests.py). A driver executes them, either on a real rank or in the
simulator, so each algorithm has only one implementation.

Read the modules in this order:

    lasgd.py             the algorithm of this library
    common.py            the final average and other parts that several algorithms use
    registry.py          the names of the algorithms, and what each supports

The other modules are baselines, and topology.py has the graphs for those that gossip:

    blocking all-reduce     sync_sgd, local_sgd, post_local_sgd, diloco
    overlapped all-reduce   cocod_sgd, overlap_local_sgd
    compressed all-gather   sparseloco
    gossip                  d_psgd, ad_psgd, sgp, osgp
    central server          parameter_server, easgd
    no communication        independent
"""
