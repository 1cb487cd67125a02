"""Tools for research. Only the command line imports them.

recipe      `lasgd train`: image classification, through the public API
emulation   slow links and stragglers, for real and simulated runs
simulator   runs the algorithms in virtual time
compare     benchmarks several algorithms on real ranks
"""
