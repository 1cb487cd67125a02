"""Integrations with Accelerate, PyTorch Lightning and Hugging Face Transformers."""
