"""One rank's replica of the model, which the training thread and the communicator thread share.

Start with replica.py. The other modules are parts of the replica:

    fragments         fragment_state, fragment_store, fragment_cycle
    external writes   fingerprints, write_detector, external_writes
    faults            recovery
    end of the run    final_average
    callbacks         hooks
"""
