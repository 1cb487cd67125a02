"""Starts and supervises the ranks of one machine, for `lasgd run` and `lasgd train`.

Read the modules in this order:

1. `invitation` and `lighthouse`: how the machines of a run find each other. `reachability`: why
   they do not.
2. `program_command` and `import_search`: the command line of a rank. `gpus`: its device.
3. `local_ranks` and `rank_outcomes`: starting and replacing ranks, and the exit code.
4. `machine_link` and `machine_registry`: how all launchers learn the outcome of the run.

Those are for programs that call `attach`. An unchanged program is started by `program_processes`,
and `instrumentation` makes it the main program or a helper. `main_machine` and `helper_machine` are
the launchers around it, which meet in `helper_registry`. `processes` manages child processes and
their output, and `ray` starts ranks with Ray Train.
"""
