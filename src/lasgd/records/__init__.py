"""What both ways in write down about a run.

metrics_logger      the thread that passes statistics and metrics to its sinks
progress_recorder   the sink for the run folder
trackers            the sinks for TensorBoard and Weights & Biases
folder/             the files of a run folder
"""
