"""Makes the rounds, and the gradients of a program that is not averaged, fit the link.

controller              chooses the wire format from the measured rounds
codecs                  the wire formats
coded_update            decodes the update of the mean
compressed_all_reduce   the arithmetic of a compressed round, with error feedback
stochastic              codecs with unbiased rounding, for gradients
quantized_sum           the all-reduce of those
"""
