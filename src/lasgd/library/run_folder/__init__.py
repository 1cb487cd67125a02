"""The file formats of a run folder, written so that a crash or a full disk does not corrupt existing results."""
