"""Saves checkpoints in the background and resumes training from them, with any number of ranks."""
