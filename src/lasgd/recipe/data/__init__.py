"""Image datasets: listing, decoding, augmentation and batch loading."""
