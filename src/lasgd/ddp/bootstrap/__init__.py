"""The folder that `python -m lasgd.ddp` puts on the PYTHONPATH of child processes."""
