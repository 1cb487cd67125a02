"""The description of a cluster (step times, links and faults) that emulation and simulation share.

Start with `spec`, which parses --condition, --network and --compute, and `faults`, which parses
--faults. Both use `spec_syntax`. The simulator gets its step times from `compute_models` and its
communication times from `network_model`. This package does not import torch.
"""
