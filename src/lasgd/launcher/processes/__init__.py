"""Local process management: child processes, signal handling and safe terminal output.

`supervisor` runs the ranks, each as a `child` process whose entry point is `rank_main` for a
Python program or `command_main` for any other command.
"""
