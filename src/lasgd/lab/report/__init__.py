"""Writes the report of a run or of a comparison, as a self-contained HTML page and as Markdown.

Start with `writer`, which assembles a `document` from `comparison_data` with the help of `summary`,
`tables`, `charts` and `timeline_chart`. `run_report` does the same for a single run.
"""
