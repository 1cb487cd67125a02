"""The checks of `lasgd doctor`.

`host_checks` examines this host, and `device_checks` starts `device_trial` on each of its devices.
"""
