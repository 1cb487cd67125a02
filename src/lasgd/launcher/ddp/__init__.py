"""Runs a DDP program on several machines. See docs/design/0089-ddp-launcher.md.

    rendezvous      the service that starts each attempt, and decides its outcome
    agent           joins each attempt for one machine and starts its ranks, like torchrun's agent
    worker_group    the ranks of one machine in one attempt
    program_hooks   the patches that are applied inside each rank's process
    ssh_hosts       starts one `ssh_agent` on each of the --hosts
    ssh_agent       the entry point that runs an agent on such a host

An *attempt* is one start of all ranks. A restart begins a new attempt, which every agent joins.
"""
