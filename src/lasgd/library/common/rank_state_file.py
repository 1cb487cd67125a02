"""What a rank tells its launcher: its state in a file, and an interruption in its exit code."""

STATE_FILE = "LASGD_STATE_FILE"
"""The environment variable with the path of the file that says whether a rank is training."""

INTERRUPTED = 130
"""Exit code after a graceful stop on Ctrl-C, following the shell convention of 128 + SIGINT."""
