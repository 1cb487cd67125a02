"""Runs a DDP program on several machines. See docs/explanation/launcher.md#ddp-programs.

    command_digests   compares the commands of the machines
    history           the earlier starts of a job, and the lines that describe them
    offers            what the agents and the registry tell each other
    placeholders      divides {TOTAL/ranks} in the command by the ranks of each start
    machine_selection selects the machines of a start, so that the total batch size stays equal
    failures          decides between a restart, dropping a machine, and the end of the job
    attempt_state     what the reports of the machines say about one attempt
    attempts          the registry, which starts each attempt and decides its outcome
    step_boundaries   counts the steps inside each rank's process, and stops it at one
    folder_access     notices, inside each rank, where a program relies on a shared folder
    program_hooks     the patches that are applied inside each rank's process
    stopping          agrees on the step at which all ranks get a signal
    worker_group      the agent, which runs the ranks of one machine in one attempt
    one_start         the ranks, and what --sync does before and after them
    joining           waits for the first machine, and for a place in a start
    succession        takes the place of a lost first machine, and gives it back
    job_record        keeps the run folder open between the attempts
    job               joins one attempt after the other
    ssh_hosts         starts one `ssh_agent` on each of the --hosts
    ssh_agent         the entry point that runs an agent on such a host

An *attempt* is one start of all ranks. A restart begins a new attempt, which every machine joins.
"""
