"""The training algorithms, written as coroutines without I/O or threads.

An algorithm yields requests such as "compute a gradient" or "all-reduce these values"
(averaging/interface/requests.py). A driver executes them, either on a real rank or in the simulator,
so each algorithm has only one implementation.

    lasgd        the algorithm of this library
    baselines/   the algorithms that it is compared with
    registry     the names of all algorithms, and what each supports
"""
