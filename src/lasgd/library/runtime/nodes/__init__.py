"""Multi-GPU nodes, whose ranks train synchronously and take part in a run as one member."""
