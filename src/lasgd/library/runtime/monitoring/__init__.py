"""Statistics, metrics logging, and checks that detect problems during a run."""
