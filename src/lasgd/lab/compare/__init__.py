"""Compares algorithms by real runs, one after another, for each combination of algorithm, condition and seed.

entry.py describes what is compared, plan.py lists the runs and their folders, engine.py and child.py run them,
figures.py reads the figures of one run folder, and results.py writes the figures of all into results.json.
advise.py recommends an algorithm before the first run.
"""
