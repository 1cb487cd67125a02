"""What every layer uses: errors, validation of peer input, signals, devices and the version.

The only other package of lasgd that these modules import is `system`. Only `devices` and
`torch_distributed` import torch when they are loaded.
"""
