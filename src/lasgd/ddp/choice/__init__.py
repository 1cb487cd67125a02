"""Chooses between exact steps and averaging, and switches all ranks at the same pass.

decision      measures the waits, and has the states and the rule for leaving them
coordinator   performs the switches; a process has one
reduction     what the coordinator knows about a wrapper
background    owns the `Averager` while the ranks average
equalizing    makes the replicas equal when averaging ends
"""
