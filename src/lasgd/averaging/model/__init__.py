"""One rank's replica of the model, which the training thread and the communicator thread share.

Start with replica.py, which takes the snapshots and merges the means. These are its parts:

    fragments         fragment_state, fragment_store, fragment_cycle
    the outer step    outer_optimizer
    external writes   write_detector, write_monitor, external_writes
    fingerprints      block_products, triton_products
    divergence        recovery
    taking the mean   pause
    end of the run    final_average
"""
