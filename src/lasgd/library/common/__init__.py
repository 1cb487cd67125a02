"""What every layer uses: errors, validation of peer input, signals and the version.

These modules import nothing else of lasgd, and they do not import torch.
"""
