"""One rank's run of `attach`.

training_run       owns the `Averager` and everything below; start here
run_plan           the arguments, and what was decided at the start
rounds             what `attach` adds to each round
ending             from the last step to the final average
mean_model         the latest mean, for evaluations
leadership         which rank acts for the whole run
role, node_roles   whether a rank is alone, or belongs to a multi-GPU node
weighting_choice   finds out that the ranks have different data
drift_correction   corrects their gradients then
usage_checks       finds habits from DDP that do harm when speeds differ
"""
