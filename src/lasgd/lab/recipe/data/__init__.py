"""Image datasets: listing, decoding, augmentation and batch loading.

Start with dataset.py, which opens a dataset, and batches.py, which makes batches of it. The other
modules follow an image from the disk to the model:

1. archive.py unpacks a tar archive.
2. splits.py finds the folders of the splits, and images.py lists and reads their files.
3. preprocessing.py and augment.py transform the pixels.
"""
