"""Assigns the samples of a run to its ranks."""
