"""The state of the rounds.

run_state    what all ranks agree on, because they derive it from the same status table
round_plan   its parts: who takes part, when the next round is due, and what it sends
lifecycle    one rank's phase, and its first failure
"""
