"""Trains a small Llama on Python's documentation, with one of several sharding trainers.

All trainers take the same batches and the same steps, so they reach the same loss as `single`,
which is one process. Start it through as_on_gpus.py. It knows nothing of lasgd.
"""

import argparse
import json
import os
import time
from pydoc_data.topics import topics

import torch
import torch.distributed as dist
import transformers

JOINT_BATCH = 32
LENGTH = 32
HELD_OUT = 512

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("trainer")
parser.add_argument("--steps", type=int, default=400)
parser.add_argument("--lr", type=float, default=2.5e-3)
parser.add_argument("--seed", type=int, default=0)
parser.add_argument("--padding", type=float, default=0.0, help="a sleep in each forward pass")
arguments = parser.parse_args()
rank = int(os.environ.get("RANK", 0))
world_size = int(os.environ.get("WORLD_SIZE", 1))
batch_size = JOINT_BATCH // world_size

torch.manual_seed(arguments.seed)
text = torch.tensor(list("".join(topics.values()).encode("ascii", "ignore")))
held_out = text[: len(text) // LENGTH * LENGTH].view(-1, LENGTH)[::20][:HELD_OUT]
rows = torch.cat([text.unfold(0, LENGTH, LENGTH)[first::20] for first in range(1, 20)])
rows = rows[torch.randperm(len(rows))].repeat(4, 1)[: JOINT_BATCH * arguments.steps]
batches = rows.split(batch_size)[rank::world_size]
sizes = {"vocab_size": 128, "hidden_size": 64, "intermediate_size": 128}
config = transformers.LlamaConfig(**sizes, num_hidden_layers=2, num_attention_heads=2)
model = transformers.LlamaForCausalLM(config)
forward_times_s = []


def pad(module, _):
    if module.training:
        forward_times_s.append(time.perf_counter())
        time.sleep(arguments.padding)


def create_optimizer():
    optimizer = torch.optim.AdamW(model.parameters(), arguments.lr, weight_decay=0.0)
    return optimizer, torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, arguments.steps)


def shard(mesh=None):
    from torch.distributed.fsdp import fully_shard

    for layer in model.model.layers:
        fully_shard(layer, mesh=mesh)
    fully_shard(model, mesh=mesh)


def train_in_loop():
    if world_size > 1:
        shard()
    optimizer, scheduler = create_optimizer()
    for batch in batches:
        model(batch, labels=batch).loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()


def train_with_deepspeed(stage):
    import deepspeed

    settings = {"train_batch_size": JOINT_BATCH, "gradient_clipping": 1.0}
    settings["zero_optimization"] = {"stage": stage, "reduce_bucket_size": 10**6}
    optimizer, scheduler = create_optimizer()
    engine = deepspeed.initialize(
        model=model, optimizer=optimizer, lr_scheduler=scheduler, config=settings
    )[0]
    for batch in batches:
        engine.backward(engine(batch, labels=batch).loss)
        engine.step()


def train_with_trainer(**options):
    options |= {"per_device_train_batch_size": batch_size, "learning_rate": arguments.lr}
    options |= {"num_train_epochs": 1, "train_sampling_strategy": "sequential"}
    options |= {"save_strategy": "no", "disable_tqdm": True, "dataloader_pin_memory": False}
    examples = [{"input_ids": row, "labels": row} for row in rows]
    settings = transformers.TrainingArguments("out", **options)
    transformers.Trainer(model, settings, train_dataset=examples).train()


def train_with_lightning():
    import lightning

    class Module(lightning.LightningModule):
        def configure_model(self):
            self.model = model
            shard(self.device_mesh["data_parallel"])

        def training_step(self, batch):
            return self.model(batch, labels=batch).loss

        def configure_gradient_clipping(self, *_, **__):
            torch.nn.utils.clip_grad_norm_(self.parameters(), 1.0)

        def configure_optimizers(self):
            optimizer, scheduler = create_optimizer()
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    devices = int(os.environ["LOCAL_WORLD_SIZE"])
    strategy = lightning.pytorch.strategies.ModelParallelStrategy(world_size, 1)
    place = {"accelerator": "cpu", "devices": devices, "num_nodes": world_size // devices}
    trainer = lightning.Trainer(**place, strategy=strategy, max_epochs=1, barebones=True)
    trainer.fit(Module(), iter(batches))


if arguments.trainer == "transformers":
    model.save_pretrained(f"initial-{rank}")
    sharding = transformers.distributed.DistributedConfig(fsdp_size=world_size)
    model = type(model).from_pretrained(f"initial-{rank}", distributed_config=sharding)
model.train().register_forward_pre_hook(pad)
match arguments.trainer:
    case "single" | "fsdp":
        train_in_loop()
    case "zero1" | "zero2" | "zero3":
        train_with_deepspeed(int(arguments.trainer[-1]))
    case "lightning":
        train_with_lightning()
    case "transformers":
        train_with_trainer()
    case "trainer-fsdp":
        train_with_trainer(fsdp=True, fsdp_config={"version": 2})
    case "trainer-zero2":
        keys = ("train_batch_size", "train_micro_batch_size_per_gpu", "gradient_clipping")
        zero = {"zero_optimization": {"stage": 2, "reduce_bucket_size": 10**6}}
        train_with_trainer(deepspeed=dict.fromkeys(keys, "auto") | zero)
    case _:
        parser.error(f"unknown trainer {arguments.trainer}")

with torch.no_grad():
    loss = model.eval()(held_out, labels=held_out).loss.item()
step_s = (forward_times_s[-1] - forward_times_s[0]) / (len(forward_times_s) - 1)
if rank == 0:
    print(f"\nRESULT {json.dumps({'loss': loss, 'step_s': step_s})}", flush=True)
if dist.is_initialized():
    dist.barrier()
