"""Collectives and point-to-point messages between a fixed set of ranks.

Read `base` for the interfaces, `peers` for the messages on which every transport is built, and
`selection` for the choice between the two ways to move tensors:

    zmq_transport         as encrypted messages too, between sites
    gloo_transport        through Gloo, within a host or a cluster
      gloo_process_group    a process group that can be interrupted and closed
      gloo_port             protection of Gloo's unauthenticated ports
      torch_store           the store through which Gloo connects

Both use `zmq_p2p` for point-to-point messages. `cost` has formulas for the duration and the traffic
of collectives.
"""
