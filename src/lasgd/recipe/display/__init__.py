"""The terminal output about a run: live.py shows its progress, and summary.py its results."""
