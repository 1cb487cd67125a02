"""Collectives and point-to-point messages between a fixed set of ranks: the interfaces and their implementations."""
