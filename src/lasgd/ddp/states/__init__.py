"""The three ways in which the ranks synchronize.

contract            their interface
safe                exact and compressed gradients, with which all ranks have one model
gradient_exchange   sums compressed gradients over the machines
averaged            local steps, with an `Averager` in the background
combined_model      the wrappers as one model for that averager
equalizing          the collectives that make replicas equal
"""
