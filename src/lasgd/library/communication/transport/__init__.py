"""Collectives and point-to-point messages between a fixed set of ranks.

Read `base` for the interfaces, and `selection` for the choice between their two implementations:

    gloo_transport        Gloo, within a host or a cluster
      gloo_process_group    a process group that can be interrupted and closed
      store_exchange        registration and short all-gathers through the store
      failure_reports       how the other ranks learn of a failure
      connectivity          the test that all ranks can connect to each other
      gloo_port             protection of Gloo's unauthenticated ports
      torch_store           the store in the form that torch needs
    zmq_transport         encrypted ZeroMQ messages, between sites

Both use `zmq_p2p` for point-to-point messages. `cost` has formulas for the duration and the traffic
of collectives.
"""
