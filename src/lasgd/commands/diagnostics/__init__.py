"""The checks of `lasgd doctor`.

`host_checks` examines this host, the `device_` modules train on its devices, `issue_report` formats
both for a bug report, and `run_checks` the links to the ranks of a run in progress.
"""
