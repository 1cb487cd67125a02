"""The options of `lasgd.attach`."""
