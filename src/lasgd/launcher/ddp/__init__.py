"""Runs a DDP program on several machines. See docs/explanation/launcher.md#ddp-programs.

    command_digests compares the commands of the machines
    attempts        the registry, which starts each attempt and decides its outcome
    worker_group    the agent, which runs the ranks of one machine in one attempt
    job             joins one attempt after the other
    program_hooks   the patches that are applied inside each rank's process
    ssh_hosts       starts one `ssh_agent` on each of the --hosts
    ssh_agent       the entry point that runs an agent on such a host

An *attempt* is one start of all ranks. A restart begins a new attempt, which every machine joins.
"""
