"""Runs a DDP program on several machines. See docs/design/0089-ddp-launcher.md.

    rendezvous      the service that starts each attempt, and decides its outcome
    agent           one machine's part in the attempts, as in torchrun
    worker_group    the ranks of one machine in one attempt
    program_hooks   what changes inside those ranks
    ssh_hosts       starts one `ssh_agent` on each of the --hosts

An *attempt* is one start of all ranks. A restart begins a new one, which every agent joins anew.
"""
