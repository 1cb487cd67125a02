"""The files of a run.

run_files     implements the arguments `run` and `trackers` of `attach`
checkpoint/   saves checkpoints, and resumes from them
recording/    records the results of a run, and logs to experiment trackers
run_folder/   the formats of the files in a run folder
"""
