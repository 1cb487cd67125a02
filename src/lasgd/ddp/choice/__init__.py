"""Chooses the state of a run from measured times. All ranks choose the same.

decision          the table of legal moves, and when averaging pays
iteration_timer   measures the waits
safe_state        exact or compressed gradients; `bits` has the rule
lead              how far a rank may be ahead while averaging
"""
