"""Tools for studying algorithms.

`simulator` runs the algorithms in virtual time, and `compare` benchmarks several algorithms on real
ranks.
"""
