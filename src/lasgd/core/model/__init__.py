"""One rank's model, and what the training thread and the communicator do to it.

Start with replica.py. The other modules are parts of the replica:

    fragments   fragment_state, fragment_store, fragment_cycle
    writes      write_detector, external_writes
    faults      recovery
    the end     final_average
    callbacks   hooks
"""
