"""Runs an algorithm on a real rank, through optimizer hooks and background threads."""
