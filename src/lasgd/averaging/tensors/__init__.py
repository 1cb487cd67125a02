"""A model as one flat vector with fragments, and copies between the GPU and the host."""
