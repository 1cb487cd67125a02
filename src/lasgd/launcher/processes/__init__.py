"""Local process management: child processes and signal handling.

`supervisor` runs the ranks, each as a `child` process whose entry point is `rank_main` for a
Python script or module of an elastic run, or `command_main` for any other program.
`program_command` builds their command lines, and `gpus` finds their GPUs.
"""
