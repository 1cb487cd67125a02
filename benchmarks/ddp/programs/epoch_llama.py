"""Trains a small Llama with Trainer for one epoch, and resumes from the newest checkpoint in out/.

Each rank prints the samples and the learning rate of each step. It knows nothing of lasgd.
"""

import argparse
import glob
import json
import time
from pydoc_data.topics import topics

import torch
import transformers

LENGTH = 32
HELD_OUT = 512

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--samples", type=int, required=True)
parser.add_argument("--batch-size", type=int, required=True)
parser.add_argument("--accumulation", type=int, required=True)
parser.add_argument("--interval", type=int, default=25, help="the steps between two checkpoints")
parser.add_argument("--seed", type=int, default=0)
parser.add_argument("--padding", type=float, default=0.0, help="a sleep in each forward pass")
arguments = parser.parse_args()

torch.manual_seed(arguments.seed)
text = torch.tensor(list("".join(topics.values()).encode("ascii", "ignore")))
rows = text.unfold(0, LENGTH, LENGTH)
is_held_out = torch.arange(len(rows)) % 20 == 0
held_out = rows[is_held_out][:HELD_OUT]
rows = rows[~is_held_out]
rows = rows[torch.randperm(len(rows))][: arguments.samples]
sizes = {"vocab_size": 128, "hidden_size": 64, "intermediate_size": 128}
config = transformers.LlamaConfig(**sizes, num_hidden_layers=2, num_attention_heads=2)
model = transformers.LlamaForCausalLM(config)


class Trainer(transformers.Trainer):
    def training_step(self, model, inputs, num_items_in_batch=None):
        samples = inputs.pop("sample").tolist()
        rate = self.optimizer.param_groups[0]["lr"]
        print("PASS", json.dumps([self.state.global_step, rate, samples]))
        time.sleep(arguments.padding)
        return super().training_step(model, inputs, num_items_in_batch)


class Announce(transformers.TrainerCallback):
    def on_train_begin(self, args, state, control, **_):
        print(f"LOADED {state.global_step} on {args.world_size}")


settings = transformers.TrainingArguments(
    "out",
    num_train_epochs=1,
    per_device_train_batch_size=arguments.batch_size,
    gradient_accumulation_steps=arguments.accumulation,
    learning_rate=2.5e-3,
    seed=arguments.seed,
    save_steps=arguments.interval,
    save_total_limit=2,
    remove_unused_columns=False,
    disable_tqdm=True,
    dataloader_pin_memory=False,
    use_cpu=True,
    ddp_backend="gloo",
)
examples = [{"input_ids": row, "labels": row, "sample": index} for index, row in enumerate(rows)]
trainer = Trainer(model, settings, train_dataset=examples, callbacks=[Announce])
trainer.train(resume_from_checkpoint=bool(glob.glob("out/checkpoint-*")))
with torch.no_grad():
    print("RESULT", model.eval()(held_out, labels=held_out).loss.item())
