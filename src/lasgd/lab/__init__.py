"""Tools for studying algorithms.

`simulator` runs the algorithms in virtual time, and `compare` sets several of them against each
other on real ranks.
"""
