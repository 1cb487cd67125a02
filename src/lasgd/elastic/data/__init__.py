"""Iterates over the training loop's data until the budget is used.

The ranks divide the dataset of a loader with an `ElasticSampler` by speed. A sample is identified
by its *position* in the sequence of all passes over that dataset, and elastic/progress/schedule.py
assigns ranges of positions to ranks. Any other loader is one rank's own data, which is repeated.

Read the modules in this order:

    sampler          `ElasticSampler`, which loads given positions, and `RepeatedLoader`
    batch_iterator   `Averaging.batches` and `Averaging.epochs`
    shared_samples   draws this rank's positions, and records which of them have been trained on
"""
