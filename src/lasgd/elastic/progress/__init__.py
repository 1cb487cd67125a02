"""What all ranks of `attach` agree on. Start with `shared_state`, which lists its parts.

`config` has the options, and `ranges` the arithmetic of the sample schedule.
"""
