"""What every layer uses: errors, validation of peer input, signals, devices and the version.

These modules import nothing else of lasgd than `system`, and only `devices` imports torch.
"""
