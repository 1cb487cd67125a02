"""Runs a script that calls `attach`, for `lasgd run --elastic` and `lasgd train`.

1. `lighthouse`: the server at which the ranks rendezvous.
2. `machine_link` and `machine_registry`: how all launchers learn who has joined or left, and the
   outcome of the run.
3. `local_ranks` and `rank_outcomes`: starting and replacing ranks, and the exit code.
"""
