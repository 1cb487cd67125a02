"""Run folders: the files that a run leaves, written so that a full disk or a crash destroys nothing."""
