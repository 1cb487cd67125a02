"""Trains a tiny GPT-2 on the characters of Python's manual with Transformers and LASGD.

torchrun --nproc-per-node 2 transformers_gpt2.py        takes a few seconds; saves the model to gpt2-characters/
"""

from pydoc_data.topics import topics

import torch
from transformers import GPT2Config, GPT2LMHeadModel, TrainingArguments

from lasgd.integrations.transformers import Trainer

LENGTH = 32

text = "\n".join(topics.values())
alphabet = sorted(set(text))
tokens = torch.tensor([alphabet.index(character) for character in text[:50_000]])
windows = [{"input_ids": window, "labels": window} for window in tokens.split(LENGTH) if len(window) == LENGTH]
train_data, test_data = windows[:-200], windows[-200:]

config = GPT2Config(vocab_size=len(alphabet), n_positions=LENGTH, n_embd=32, n_layer=2, n_head=2)
trainer = Trainer(
    model=GPT2LMHeadModel(config),
    args=TrainingArguments(
        "gpt2-characters",
        num_train_epochs=2,
        per_device_train_batch_size=16,
        learning_rate=3e-3,
        warmup_steps=20,
        eval_strategy="epoch",
        save_strategy="epoch",
        logging_steps=20,
        use_cpu=True,
        report_to="none",
    ),
    train_dataset=train_data,
    eval_dataset=test_data,
)
trainer.train()
trainer.save_model()
