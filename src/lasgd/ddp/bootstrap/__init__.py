"""The folder that `lasgd run` and `-m lasgd.ddp` put on the PYTHONPATH of child processes."""
