"""One rank's model, and what the training thread and the communicator do to it.

Start with replica.py. The other modules are its parts:

    fragments   fragment_state, fragment_store, fragment_cycle, copy_schedule
    writes      write_detector, external_writes
    faults      replica_recovery
    the end     final_average
    others      replica_hooks, flat_gradients
"""
