"""The images of a run: found in folders or archives, decoded, augmented and delivered as batches."""
