"""Tools for studying algorithms: link and fault emulation, a simulator, comparisons and their reports."""
