"""The requests that algorithms yield, the compressed all-reduce, and the choice of wire format."""
