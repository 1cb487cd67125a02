"""A training step, and the changes of state between two of them.

step          one step from top to bottom; start here
switch        owns the state, and moves all ranks to the next one at the same pass
timing        the times and the estimates by which it chooses
suitability   whether the program can be averaged
repairs       makes the replicas equal when the averaging ends
coordinator   begins and ends a run; a process has one
"""
