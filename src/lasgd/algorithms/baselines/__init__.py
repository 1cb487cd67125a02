"""The algorithms that LASGD is compared with, one module each.

blocking all-reduce     sync_sgd, local_sgd, post_local_sgd, diloco
overlapped all-reduce   cocod_sgd, overlap_local_sgd
compressed all-gather   sparseloco
gossip                  d_psgd, ad_psgd, sgp, osgp, with their graphs in topology
central server          parameter_server, easgd
no communication        independent
"""
