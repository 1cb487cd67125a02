"""A model as one flat vector with fragments, and copies between it, the GPU and the host."""
