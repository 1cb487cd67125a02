"""Implements `lasgd compare`. Read `plan`, `runner` and `report` in this order.

An *entry* is a compared algorithm with its own settings. A *condition* describes the link speeds
and step times of a cluster, in the syntax of `--condition`.

    DIR/compare.json                                   the settings that all runs share
    DIR/runs/<condition>/<entry>/seed-<s>[-lr-<lr>]/   the run folders
    DIR/tuning/...                                     simulated runs of the learning rate search
    DIR/report.md, accuracy.svg, results.json          the report and its data
"""
