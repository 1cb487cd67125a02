"""Chooses between the safe state and averaging, and switches all ranks at the same pass.

decision            measures the waits, and has the states and the rule for leaving them
bits                chooses between exact and compressed gradients
lead                chooses how far a rank may be ahead while averaging
coordinator         performs the switches; a process has one
reduction           what the coordinator knows about a wrapper
safe_state          owns the exchange of compressed gradients
gradient_exchange   sums compressed gradients over the ranks
background          owns the `Averager` while the ranks average
equalizing          makes the replicas equal when averaging ends
"""
