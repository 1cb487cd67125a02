"""Creates a tiny Llama, and computes its held-out loss with a LoRA adapter.

As a script, it creates the model with the program's version of Transformers: tiny_llama.py ASSETS
"""

import argparse
import json
import sys
from pathlib import Path

import tokenizers
import torch
import transformers
from safetensors.torch import load_file

CHARACTERS = 128  # ASCII, each with its code as its token
END, PADDING = CHARACTERS, CHARACTERS + 1
PRETRAINING_STEPS = 200


def create_tokenizer():
    vocabulary = {chr(code): code for code in range(CHARACTERS)} | {"</s>": END, "<pad>": PADDING}
    tokenizer = tokenizers.Tokenizer(tokenizers.models.BPE(vocabulary, merges=[]))
    tokenizer.decoder = tokenizers.decoders.Fuse()
    return transformers.PreTrainedTokenizerFast(
        tokenizer_object=tokenizer,
        eos_token="</s>",
        pad_token="<pad>",
        model_input_names=["input_ids", "attention_mask"],
    )


def pretrain(model):
    """Trains on source code, because LoRA learns little on random embeddings."""
    source = Path(argparse.__file__).read_text().encode("ascii", "ignore")
    windows = torch.tensor(list(source)).unfold(0, 33, 1)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.003)
    for _ in range(PRETRAINING_STEPS):
        batch = windows[torch.randint(len(windows), (16,))]
        model(input_ids=batch, labels=batch).loss.backward()
        optimizer.step()
        optimizer.zero_grad()


def create(assets):
    torch.manual_seed(0)
    config = transformers.LlamaConfig(
        vocab_size=PADDING + 1,
        hidden_size=64,
        intermediate_size=128,
        num_hidden_layers=1,
        num_attention_heads=4,
        bos_token_id=None,
        eos_token_id=END,
        pad_token_id=PADDING,
    )
    model = transformers.LlamaForCausalLM(config)
    pretrain(model)
    model.save_pretrained(assets / "model")
    create_tokenizer().save_pretrained(assets / "model")


@torch.no_grad()
def evaluate(assets, adapter):
    model = transformers.LlamaForCausalLM.from_pretrained(assets / "model")
    # Merging by hand saves the seconds that importing peft takes.
    config = json.loads((adapter / "adapter_config.json").read_text())
    factors = load_file(adapter / "adapter_model.safetensors")
    for key, down in factors.items():
        if key.endswith(".lora_A.weight"):
            up = factors[key.replace("lora_A", "lora_B")]
            name = key.removeprefix("base_model.model.").replace(".lora_A", "")
            model.get_parameter(name).add_(up @ down, alpha=config["lora_alpha"] / config["r"])

    rows = json.loads((assets / "held_out.json").read_text())
    tokens = torch.tensor([list(row.encode()) for row in rows])
    return model(input_ids=tokens, labels=tokens).loss.item()


if __name__ == "__main__":
    create(Path(sys.argv[1]))
