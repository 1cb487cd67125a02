"""Experiments that consist of several runs: `lasgd compare`, `lasgd chaos` and `lasgd simulate --advise`."""
