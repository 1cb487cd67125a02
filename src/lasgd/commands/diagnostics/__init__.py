"""The host and network checks of `lasgd doctor`."""
