"""Iterates over the training loop's data loaders, and resumes them where they stopped.

A *shared* loader has the same dataset on all ranks, which divide its samples by speed. A sample is
identified by its *position* in the sequence of all passes over the dataset, and
core/sample_schedule.py assigns ranges of positions to ranks. Any other loader is *local*: it is one
rank's own data, which is repeated as needed.

Read the modules in this order:

    sampler.py          ElasticSampler, which marks a loader as shared
    batch_iterator.py   `Averaging.batches` and `Averaging.epochs`
    shared_data.py      draws this rank's positions, and records which of them have been trained on
    shared_loader.py    loads the batches at these positions
    local_loader.py     repeats and resumes a local loader

The other modules support them:

    sampler_tree.py, sampler_passes.py   evaluate any sampler with the same result on all ranks
    batch_order.py, stream_reader.py     positions in a batch sampler and in an IterableDataset
    loader_wrapper.py                    finds a loader inside a prefetcher or a similar wrapper
    fingerprint.py                       recognizes a dataset by its samples
    random_state.py                      swaps the state of the global random number generators
"""
