"""Slows down the links and steps of real ranks and injects faults, so that one machine can emulate a cluster."""
