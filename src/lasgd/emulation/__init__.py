"""Emulates a cluster on one machine, by slowing down real ranks and injecting faults.

Start with `cluster`, which describes the step times, links and faults. These modules apply them:

    slow_steps            pads local steps with sleep
    network_namespaces    shapes real links with the Linux kernel, which requires root
    delayed_transport     pads collectives with sleep, where namespaces are not available
    fault_injection       kills, suspends and adds ranks, and partitions the network
"""
