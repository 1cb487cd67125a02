"""The phases of a run, the component interface and the optimizer hooks."""
