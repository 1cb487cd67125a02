"""Hooks on the user's optimizers.

step_hooks          detects the step boundaries, at which the algorithm runs
override            substitutes the local hyperparameters during each step
gradient_monitors   notices games, clipping and rare gradients, on which those depend
schedule_free       passes corrections on to the state of a schedule-free optimizer
overwrite_probe     detects optimizers that would discard the averages
"""
