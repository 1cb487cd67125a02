"""Hooks on the user's optimizers.

step_hooks         detects the step boundaries, at which the algorithm runs
hyperparameters    substitutes the local hyperparameters during each step
drift_correction   corrects the gradients if ranks have different data
overwrite_probe    detects optimizers that would discard the averages
"""
