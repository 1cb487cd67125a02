"""Hooks on the user's optimizers.

optimizer_hooks.py    detects the step boundaries, at which the algorithm runs
hyperparameters.py    substitutes the local hyperparameters during each step
drift_correction.py   corrects the gradients if ranks have different data
overwrite_probe.py    detects optimizers that would discard the averages
"""
