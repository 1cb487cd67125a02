"""The state and arithmetic of model averaging, without I/O or threads of its own.

Real and simulated ranks run the same code. Read these modules first:

    algorithm_requests   what an algorithm can ask of the runtime or the simulator
    replica              one rank's model: snapshots, corrections and merges
    run_state            the progress and schedule that all ranks share

The other modules serve those, and can be read by topic:

    parts of a replica   fragment_store, fragment_cycle, copy_schedule, final_average,
                         replica_hooks, flat_gradients
    run state parts      run_budget, run_membership, round_pace, round_format, write_plan,
                         milestones, end_plan, run_state_schema
    the flat vector      flat_layout, fragment_views, fragment_state
    GPUs                 stream_fences, offloaded_views, model_reader
    a round's status     rank_counters, status_header, status_table, timeouts
    the mean             latest_mean, outer_momentum, boost_preconditioner, mean_collector
    unequal ranks        recent_steps, speed_weighting, shard_weighting
    compression          codecs, codec_implementations, compressed_all_reduce,
                         communication_controller, update_scales
    faults               replica_health, replica_recovery, membership_transition
    data                 ranges, sample_schedule, sample_cursor
    external writes      external_writes, write_detector
    analysis             replica_distance
"""
