"""The algorithms that LASGD is compared with, one module each.

all-reduce       sync_sgd
gossip           d_psgd, ad_psgd, sgp, osgp, with their graphs in topology
central server   parameter_server
"""
