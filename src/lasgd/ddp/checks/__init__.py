"""Finds the programs for which averaging would be wrong. No check changes the state of a run.

verdict             what the ranks conclude at a pass
optimizer_support   optimizers that cannot be averaged
step_collectives    optimizers that communicate in their step
skipped_steps       programs that skip more steps while they are averaged
unlike_data         ranks whose data has different distributions
unaveraged          hyperparameters, frozen weights, buffers and masks that come to differ
shard_copies        copies of a shard that should be equal
"""
