"""Hooks on the user's optimizers.

step_hooks         detects the step boundaries, at which the algorithm runs
override           substitutes the local hyperparameters during each step
objectives         detects optimizers that follow several objectives, as in a GAN
clipping           measures by how much clipping shortens the steps of SGD
rare_gradients     estimates how often a parameter has a gradient
schedule_free      passes corrections on to the state of a schedule-free optimizer
drift_correction   corrects the gradients if ranks have different data
overwrite_probe    detects optimizers that would discard the averages
"""
