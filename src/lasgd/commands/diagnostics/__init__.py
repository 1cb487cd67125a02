"""The checks of `lasgd doctor`.

`host_checks` examines this host, `network_checks` the network between two hosts before a run, and
`run_checks` the links to the ranks of a run in progress.
"""
