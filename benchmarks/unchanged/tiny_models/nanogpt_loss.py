"""Prints the loss of a nanoGPT checkpoint on a whole file of tokens.

Usage, with nanoGPT on PYTHONPATH: nanogpt_loss.py TOKENS CHECKPOINT
"""

import sys

import numpy as np
import torch
from model import GPT, GPTConfig

tokens_path, checkpoint_path = sys.argv[1:]
checkpoint = torch.load(checkpoint_path, weights_only=True)
model = GPT(GPTConfig(**checkpoint["model_args"])).eval()
model.load_state_dict(checkpoint["model"])

tokens = torch.from_numpy(np.fromfile(tokens_path, dtype=np.uint16).astype(np.int64))
block_size = model.config.block_size
rows = tokens.unfold(0, block_size + 1, block_size)
with torch.no_grad():
    _, loss = model(rows[:, :-1], rows[:, 1:].contiguous())
print(loss.item())
