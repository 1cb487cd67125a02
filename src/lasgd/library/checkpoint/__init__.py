"""Saves the checkpoints of `attach(run=...)`, and resumes from them with any number of ranks.

A checkpoint is one safetensors file with the leader's model and optimizers, the objects that the
script has registered, and the progress of the run. A resumed run starts like a new one, except that
all ranks begin with that state (docs/design/0075-one-checkpoint.md). ../run_files.py calls these
modules:

    encoding.py       splits state dicts into tensors and JSON
    storage.py        writes, reads and deletes the files
    transfer.py       finds the newest checkpoint of all ranks, and sends it to those that lack it
    script_state.py   the objects in a checkpoint, and how each kind is restored
    saving.py         decides when a checkpoint is due, and writes it in the background
"""
