"""Writes the report of a run or an algorithm comparison, as a self-contained HTML page and as Markdown."""
