"""Emulates a cluster on one machine, by slowing down real ranks.

Start with `cluster`, which describes the step times and links. These modules emulate them:

    slow_steps            pads local steps with sleep
    network_namespaces    shapes real links with the Linux kernel, which requires root
    delayed_transport     pads collectives with sleep, where namespaces are not available
"""
