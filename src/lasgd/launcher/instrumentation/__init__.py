"""Makes an unchanged single-process training program a rank of a run.

See docs/design/0043-unchanged-programs.md.
"""
