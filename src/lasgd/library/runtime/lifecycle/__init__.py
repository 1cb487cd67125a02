"""The phases of a run, the lifecycle interface of background threads and monitors, and the optimizer hooks."""
