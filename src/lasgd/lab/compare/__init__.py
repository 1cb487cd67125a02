"""Implements `lasgd compare`. Read `plan`, `runner` and `results` in this order.

An *entry* is a compared algorithm with its own settings. A *condition* describes the link speeds
and step times of a cluster, in the syntax of `--condition`.
"""
