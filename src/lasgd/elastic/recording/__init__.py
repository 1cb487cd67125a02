"""Records a run in a run folder and in experiment trackers.

`recorder` decides which rank writes what and when, `rank_reports` builds the contents of run.json,
and `trackers` logs to TensorBoard and Weights & Biases. The file formats are in `run_folder`.
"""
