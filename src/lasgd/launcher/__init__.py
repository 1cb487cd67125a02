"""Starts and supervises the ranks of one machine, for `lasgd run` and `lasgd train`.

Read the modules in this order:

1. `invitation` and `lighthouse`: how the machines of a run find each other. `reachability`: why
   they do not.
2. `program_command` and `import_search`: the command line of a rank. `gpus`: its device.
3. `machine_link` and `machine_registry`: how all launchers learn who has joined or left, and the
   outcome of the run.
4. `local_ranks` and `rank_outcomes`: starting and replacing the ranks of a program that calls
   `attach`, and the exit code.
5. `program_processes`: starting an unchanged program, which `instrumentation` makes the main
   program or a helper. `main_machine` and `helper_machine` are the launchers around it.

`processes` manages child processes and their output, and `ray` starts ranks with Ray Train.
"""
