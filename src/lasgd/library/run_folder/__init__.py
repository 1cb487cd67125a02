"""The files of a run folder, written so that a crash or a full disk corrupts no earlier result.

Start with records.py, which lists the files.

    records.py      run.json and metrics.jsonl
    progress.py     status.json and progress.jsonl, the live statistics
    timeline.py     timeline.json.gz, a trace of computation and communication
    model_file.py   model.safetensors

    lock.py         keeps two runs out of one folder
    status.py       tells whether the run in a folder is in progress, has ended or has crashed
    extension.py    reopens a finished run for more training
    file_utils.py   atomic writes
"""
