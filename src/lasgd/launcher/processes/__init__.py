"""Local process management: child processes, signal handling and safe terminal output."""
