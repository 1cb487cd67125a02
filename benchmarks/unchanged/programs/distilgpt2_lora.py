"""LoRA on distilgpt2 with Python's documentation, in a plain loop. Its steps are real work."""

import argparse
import json
from pathlib import Path
from pydoc_data.topics import topics

import peft
import torch
import transformers
from torch.utils.data import DataLoader

MODEL = "distilbert/distilgpt2"
CONTEXT = 32
HELD_OUT_ROWS = 96

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--seed", type=int, default=0)
parser.add_argument("--batch-size", type=int, default=8)
parser.add_argument("--samples", type=int, default=384)
parser.add_argument("--download", action="store_true", help="only download the model")
options = parser.parse_args()

tokenizer = transformers.AutoTokenizer.from_pretrained(MODEL)
base = transformers.AutoModelForCausalLM.from_pretrained(MODEL)
if options.download:
    raise SystemExit

# Topics overlap, and a repeated paragraph would not be held out.
paragraphs = dict.fromkeys(each for topic in topics.values() for each in topic.split("\n\n"))
text = " ".join(" ".join(paragraphs).split())
rows = torch.tensor(tokenizer(text, verbose=False).input_ids).unfold(0, CONTEXT, CONTEXT)
rows = rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))]
held_out, train_rows = rows[:HELD_OUT_ROWS], rows[HELD_OUT_ROWS:][: options.samples]

torch.manual_seed(options.seed)
lora = peft.LoraConfig(task_type="CAUSAL_LM", r=8, lora_alpha=16, fan_in_fan_out=True)
model = peft.get_peft_model(base, lora)
loader = DataLoader(train_rows, options.batch_size, shuffle=True)
trainable = [parameter for parameter in model.parameters() if parameter.requires_grad]
optimizer = torch.optim.AdamW(trainable, lr=0.002)
scheduler = transformers.get_linear_schedule_with_warmup(optimizer, 0, len(loader))

model.train()
for batch in loader:
    model(input_ids=batch, labels=batch).loss.backward()
    optimizer.step()
    scheduler.step()
    optimizer.zero_grad()
model.save_pretrained("output", save_embedding_layers=False)

model.eval()
with torch.no_grad():
    losses = [model(input_ids=batch, labels=batch).loss for batch in held_out.split(16)]
Path("result.json").write_text(json.dumps({"loss": torch.stack(losses).mean().item()}))
