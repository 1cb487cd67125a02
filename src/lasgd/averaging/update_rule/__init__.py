"""Turns the mean of local steps into an update like that of synchronous training.

hyperparameters   the rule: local learning rate, momentum and decay, and the outer momentum
families          which optimizer classes the rule treats alike
latest_mean       the previous mean, from which updates and drift are measured
scales            rescales the updates that compression would otherwise lose
"""
