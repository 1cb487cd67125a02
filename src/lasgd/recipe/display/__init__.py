"""The terminal display of a training run.

live.py shows the progress, which progress_view.py renders, and prints the final summary.
lr_headroom.py decides whether that summary warns about the learning rate.
"""
