"""`monitor` collects and prints the statistics, and `recording` writes them to a run folder."""
