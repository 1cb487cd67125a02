"""Everything behind `lasgd.attach`: the algorithms, their communication, and a run's files."""
