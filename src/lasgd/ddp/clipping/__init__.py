"""Gives a program the gradient norms that it would get under DDP.

norm_ratios      estimates the norm of the mean gradient
norm_decisions   gives all ranks one norm if the program decides by it
"""
