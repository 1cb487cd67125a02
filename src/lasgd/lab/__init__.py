"""Tools for studying algorithms: a simulator, comparisons of runs, and their reports.

`simulator` runs the algorithms in virtual time, `compare` runs experiments that consist of several
real or simulated runs, and `report` presents their results. Each imports only the ones before it.
"""
