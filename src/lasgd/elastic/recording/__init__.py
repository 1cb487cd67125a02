"""Records a run of `attach`. The file formats are in records/folder.

`recorder` decides which rank writes what and when, and `rank_reports` builds run.json.
"""
