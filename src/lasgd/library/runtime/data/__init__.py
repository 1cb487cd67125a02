"""Iterates over data loaders: divides a shared dataset among the ranks, and resumes a loader where it stopped."""
