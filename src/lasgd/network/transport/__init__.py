"""Collectives and point-to-point messages between a fixed set of ranks.

Read `base` for the interfaces, `peers` for the messages on which every transport is built, and
`selection` for the choice between the two ways to move tensors:

    zeromq   as encrypted messages, between sites
    gloo     through the process group of `gloo_process_group`, within a host or a cluster

Both transports use `p2p` for point-to-point messages. `torch_store` is the store through which Gloo
connects.
"""
