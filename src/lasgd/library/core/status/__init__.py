"""What each rank reports in every round: its counters and its health, as one row of a table."""
