"""Local process management: child processes, signal handling and safe terminal output.

`supervisor` runs the ranks, each as a `child` process whose entry point is `rank_process` for a
Python program or `command_process` for any other command.
"""
