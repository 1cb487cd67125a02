"""Trains a small Llama with Trainer or Lightning, and resumes from the newest checkpoint in out/.

The joint batch is the same for up to four ranks. It knows nothing of lasgd.
"""

import argparse
import glob
import os
import time
from pydoc_data.topics import topics

import torch
import torch.distributed as dist
import transformers

JOINT_BATCH = 24
LENGTH = 32
HELD_OUT = 512

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("trainer", choices=["ddp", "fsdp", "zero2", "lightning"])
parser.add_argument("--steps", type=int, default=600)
parser.add_argument("--interval", type=int, default=50, help="the steps between two checkpoints")
parser.add_argument("--lr", type=float, default=2.5e-3)
parser.add_argument("--seed", type=int, default=0)
parser.add_argument("--padding", type=float, default=0.0, help="a sleep in each forward pass")
parser.add_argument("--saves-on-signal", action="store_true")
arguments = parser.parse_args()
world_size = int(os.environ["WORLD_SIZE"])
batch_size = JOINT_BATCH // world_size

torch.manual_seed(arguments.seed)
text = torch.tensor(list("".join(topics.values()).encode("ascii", "ignore")))
held_out = text[: len(text) // LENGTH * LENGTH].view(-1, LENGTH)[::20][:HELD_OUT]
rows = torch.cat([text.unfold(0, LENGTH, LENGTH)[first::20] for first in range(1, 20)])
sizes = {"vocab_size": 128, "hidden_size": 64, "intermediate_size": 128}
config = transformers.LlamaConfig(**sizes, num_hidden_layers=2, num_attention_heads=2)
model = transformers.LlamaForCausalLM(config)
model.register_forward_pre_hook(lambda module, _: time.sleep(arguments.padding * module.training))


def train_with_trainer(**options):
    class Announce(transformers.TrainerCallback):
        def on_train_begin(self, args, state, control, **_):
            print(f"LOADED {state.global_step} on {world_size}")

        def on_step_end(self, args, state, control, **_):
            if state.global_step % 10 == 0:
                print("STEP", state.global_step)

        def on_save(self, args, state, control, **_):
            print("SAVED", state.global_step)

    options |= {"per_device_train_batch_size": batch_size, "learning_rate": arguments.lr}
    options |= {"max_steps": arguments.steps, "seed": arguments.seed}
    options |= {"save_steps": arguments.interval, "save_total_limit": 2}
    options |= {"enable_jit_checkpoint": arguments.saves_on_signal}
    options |= {"disable_tqdm": True, "dataloader_pin_memory": False}
    examples = [{"input_ids": row, "labels": row} for row in rows]
    settings = transformers.TrainingArguments("out", **options)
    trainer = transformers.Trainer(model, settings, train_dataset=examples, callbacks=[Announce])
    trainer.train(resume_from_checkpoint=bool(glob.glob("out/checkpoint-*")))


def train_with_lightning():
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model

        def on_train_start(self):
            print(f"LOADED {self.global_step} on {world_size}")

        def training_step(self, batch):
            if self.global_step % 10 == 0:
                print("STEP", self.global_step)
            return self.model(batch, labels=batch).loss

        def on_save_checkpoint(self, _):
            print("SAVED", self.global_step)

        def configure_optimizers(self):
            optimizer = torch.optim.AdamW(self.parameters(), arguments.lr, weight_decay=0.0)
            scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, arguments.steps)
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    class Examples(torch.utils.data.IterableDataset):
        def __iter__(self):
            seed = hash((arguments.seed, trainer.global_step, trainer.global_rank)) % 2**32
            generator = torch.Generator().manual_seed(seed)
            while True:
                yield rows[torch.randint(len(rows), (batch_size,), generator=generator)]

    saving = lightning.pytorch.callbacks.ModelCheckpoint(
        "out", every_n_train_steps=arguments.interval, save_last=True
    )
    options = {"accelerator": "cpu", "devices": 1, "num_nodes": world_size, "strategy": "ddp"}
    options |= {"max_steps": arguments.steps, "gradient_clip_val": 1.0, "callbacks": [saving]}
    trainer = lightning.Trainer(**options, default_root_dir="out", enable_progress_bar=False)
    last = "out/last.ckpt" if os.path.exists("out/last.ckpt") else None
    trainer.fit(Module(), torch.utils.data.DataLoader(Examples(), batch_size=None), ckpt_path=last)


match arguments.trainer:
    case "ddp":
        train_with_trainer()
    case "fsdp":
        train_with_trainer(fsdp=True, fsdp_config={"version": 2})
    case "zero2":
        keys = ("train_batch_size", "train_micro_batch_size_per_gpu", "gradient_clipping")
        zero = {"zero_optimization": {"stage": 2, "reduce_bucket_size": 10**6}}
        train_with_trainer(deepspeed=dict.fromkeys(keys, "auto") | zero)
    case "lightning":
        train_with_lightning()

with torch.no_grad():
    print("RESULT", model.eval()(held_out, labels=held_out).loss.item())
if dist.is_initialized():
    dist.barrier()
