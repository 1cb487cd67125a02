"""The files of a run folder, written so that a crash or a full disk corrupts no earlier result.

run_info     run.json and metrics.jsonl, reopening a finished run, and a list of all files
progress     status.json and progress.jsonl, and whether a run is still in progress
timeline     timeline.json.gz, a trace of computation and communication
versions     the version of the JSON files, the refusal of newer ones, and finding checkpoints
model_file   model.safetensors
lock         keeps two runs out of one folder
reuse        keeps an earlier DDP run when its folder is used again
"""
