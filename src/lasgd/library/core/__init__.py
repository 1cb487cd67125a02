"""The state and arithmetic of model averaging, without I/O or threads of its own."""
