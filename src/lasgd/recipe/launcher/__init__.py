"""Starts, supervises and restarts the local ranks of `lasgd train`."""
