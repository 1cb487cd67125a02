"""The description of a cluster's step times and links, which emulation and simulation share.

Start with `spec`, which parses --condition. Step times come from `compute_models`, and the
simulator's communication times from `network_model`. This package does not import torch.
"""
