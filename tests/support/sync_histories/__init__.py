"""Seeded histories of a job under --sync, on real folders but without a network or PyTorch.

disks     ends a machine between two file operations, and loses what it has not synced
network   stands in for the messenger and the transfer
program   a training that saves in several styles, and checks what it loads
history   draws the events of a seed, and checks the invariants
defects   faults to plant, one of each kind that has deleted a file
"""
