"""Runs in virtual time: the same algorithms, with models that say how long local steps, messages and rounds take."""
