"""Saves the checkpoints of `attach(run=...)`, and resumes from them with any number of ranks.

A checkpoint is one safetensors file with the leader's model and optimizers, the objects that the
script has registered, and the progress of the run. A resumed run starts like a new one, except that
all ranks begin with that state (docs/explanation/elastic-state.md#checkpoints).
../run_files.py calls these modules:

    file_format    splits state dicts into tensors and JSON, and writes and reads the files
    transfer       finds the newest checkpoint of all ranks, and sends it to ranks that lack it
    script_state   the objects in a checkpoint, and how each kind is restored
    saving         decides when a checkpoint is due, and writes it in the background
"""
