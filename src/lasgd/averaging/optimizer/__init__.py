"""Hooks on the user's optimizers.

step_hooks          detects the step boundaries, at which the algorithm runs
override            substitutes the local hyperparameters during each step
gradient_monitors   notices clipping and rare gradients, on which those depend
objectives          notices games, which get no outer momentum
reversals           notices reversed gradients, which are one sign of a game
graphs              notices what could hide a game
schedule_free       passes corrections on to the state of a schedule-free optimizer
overwrite_probe     detects optimizers that would discard the averages
"""
