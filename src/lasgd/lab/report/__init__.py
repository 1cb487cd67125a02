"""Writes the report of a comparison: one HTML page without any other files, and the same tables as Markdown.

source.py reads the folders, tables.py and words.py describe what is in them, charts.py and strips.py draw it, and
write.py puts the page together.
"""
