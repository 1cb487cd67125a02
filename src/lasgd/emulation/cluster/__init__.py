"""The description of a cluster (step times, links and faults) that emulation and simulation share.

Needs no torch.
"""
