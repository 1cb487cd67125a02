"""The checks of `lasgd doctor`.

`host_checks` examines this host, and `run_checks` the links to the ranks of a run in progress.
"""
