"""Keeps replicas consistent at the start, after a membership change, and within a multi-GPU node."""
