"""Turns the mean of local steps into an update like that of synchronous training.

Start with outer_momentum.py, which says how the user's hyperparameters are converted.
latest_mean.py applies the outer momentum and the boost (boost_preconditioner.py).
scales.py rescales the updates that compression would otherwise lose.
"""
