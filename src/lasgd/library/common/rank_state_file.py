"""What a rank tells its launcher: its state in a file, and an interruption in its exit code."""

STATE_FILE = "LASGD_STATE_FILE"
"""The variable that names the file in which a rank tells its launcher whether it is training."""

INTERRUPTED = 130
"""Exit code after a graceful stop on Ctrl-C, following the shell convention of 128 + SIGINT."""
