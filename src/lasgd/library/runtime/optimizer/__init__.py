"""Hooks on the user's optimizers: step boundaries, local hyperparameters and drift correction."""
