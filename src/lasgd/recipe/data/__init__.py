"""Image datasets: listing, decoding, augmentation and batch loading.

Start with dataset.py, which opens a dataset, and batches.py, which makes batches of it. The other
modules follow an image from the disk to the model:

1. archive.py unpacks a tar archive, and layout.py finds the training and validation splits.
2. images.py and webdataset.py list and read the files.
3. preprocessing.py and augment.py transform the pixels, with seeds from sample_order.py.
4. loader.py runs the worker processes.
"""
