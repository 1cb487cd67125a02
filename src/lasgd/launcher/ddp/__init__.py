"""Runs a DDP program on several machines. See docs/design/0089-ddp-launcher.md.

    rendezvous      the service that starts each attempt, and decides its outcome
    differences     compares the commands of the machines
    agent           one machine's part in the attempts, as in torchrun
    heartbeat       its reports to the rendezvous
    worker_group    its ranks in one attempt
    program_hooks   what changes inside those ranks
    ssh_hosts       starts one `ssh_agent` on each of the --hosts

An *attempt* is one start of all ranks. A restart begins a new one, which every agent joins anew.
"""
