"""Runs a script that calls `attach`, for `lasgd run --elastic` and `lasgd train`.

1. `hosting`: the lighthouse, which is the server at which the ranks rendezvous.
2. `run_outcome`: how all agents learn who has joined or left, and how the run has ended.
3. `local_ranks` and `rank_outcomes`: starting and replacing ranks, and the exit code.
4. `attach_check`: runs in the ranks, and refuses a program that trains without `attach`.
"""
