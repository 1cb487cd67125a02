"""Experiments that consist of several runs.

Each command has its own modules, listed here in reading order:

    lasgd compare             plan, runner, results, progress
    lasgd chaos               chaos
    lasgd simulate --advise   cluster_profile, throughput_estimator, advisor

The first two start their runs with `child_run`.

An *entry* is a compared algorithm with its own settings. A *condition* describes the link speeds
and step times of a cluster, in the syntax of `--condition`.
"""
