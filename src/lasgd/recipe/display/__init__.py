"""The terminal display of a training run."""
