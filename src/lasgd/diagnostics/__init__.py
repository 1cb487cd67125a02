"""Whether this host can take part in a run, and whether hosts reach each other."""
