"""A trainer keeps its best checkpoint and stops early. It fails unless that has the logged score.

KIND is ddp, fsdp or zero3 for Transformers' Trainer, or lightning. Run it with hard_cases.py, whose
hosts share their parent folder. STEP_MS pads a step.
"""

import math
import os
import time
from pathlib import Path
from pydoc_data.topics import topics

import torch
import transformers
from torch.utils.data import DataLoader

KIND = os.environ["KIND"]
SEED = int(os.environ.get("SEED", 0))
STEP_S = float(os.environ.get("STEP_MS", 30)) / 1000
RANKS = int(os.environ["WORLD_SIZE"])
FOLDER = Path.cwd().parent / "output"
LR = 0.005
BATCH = 16 // RANKS
INTERVAL = 20
MAX_STEPS = 200
os.environ.setdefault("LOCAL_WORLD_SIZE", "1")

text = torch.tensor(list("".join(topics.values()).encode("ascii", "ignore"))).unfold(0, 32, 32)
text = text[torch.randperm(len(text), generator=torch.Generator().manual_seed(0))]
held_out, rows = text[:128], text[128:256]  # so few that the model overfits
sizes = {"hidden_size": 64, "intermediate_size": 128, "num_attention_heads": 2}
config = transformers.LlamaConfig(vocab_size=128, num_hidden_layers=2, **sizes)
transformers.set_seed(SEED)
model = transformers.LlamaForCausalLM(config)


def pad(module, _):
    if module.training:
        time.sleep(STEP_S)


def with_trainer(model):
    if KIND != "ddp":
        import as_on_gpus  # noqa: F401

    options = {}
    if KIND == "fsdp":
        options = {"fsdp": True, "fsdp_config": {"version": 2}}
    elif KIND == "zero3":
        zero = {"stage": 3, "reduce_bucket_size": 10**6}
        zero |= {"stage3_gather_16bit_weights_on_model_save": True}
        zero |= {"stage3_param_persistence_threshold": 100}
        automatic = ("train_micro_batch_size_per_gpu", "gradient_clipping")
        options["deepspeed"] = {"zero_optimization": zero, **dict.fromkeys(automatic, "auto")}
    model.register_forward_pre_hook(pad)
    arguments = transformers.TrainingArguments(
        str(FOLDER),
        per_device_train_batch_size=BATCH,
        max_steps=MAX_STEPS,
        learning_rate=LR,
        lr_scheduler_type="constant",
        optim="adamw_torch",
        eval_strategy="steps",
        eval_steps=INTERVAL,
        save_steps=INTERVAL,
        load_best_model_at_end=True,
        use_cpu=KIND == "ddp",
        ddp_backend="gloo",
        dataloader_pin_memory=False,
        disable_tqdm=True,
        report_to="none",
        seed=SEED,
        **options,
    )
    train, test = ([{"input_ids": row, "labels": row} for row in part] for part in (rows, held_out))
    stopping = transformers.EarlyStoppingCallback(2)
    trainer = transformers.Trainer(
        model, arguments, train_dataset=train, eval_dataset=test, callbacks=[stopping]
    )
    trainer.train()
    state = trainer.state
    loaded = trainer.evaluate()["eval_loss"]
    assert math.isclose(loaded, state.best_metric, rel_tol=1e-5), (loaded, state.best_metric)
    saved = None
    if KIND == "ddp":
        saved = transformers.LlamaForCausalLM.from_pretrained(state.best_model_checkpoint)
    return state.best_metric, saved, state.global_step


def with_lightning(model):
    import lightning
    from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model

        def training_step(self, batch):
            return self.model(batch, labels=batch).loss

        def validation_step(self, batch):
            self.log("loss", self.model(batch, labels=batch).loss, sync_dist=True)

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), LR)

    hook = model.register_forward_pre_hook(pad)
    best = ModelCheckpoint(FOLDER, monitor="loss")
    os.environ.setdefault("NODE_RANK", os.environ.get("GROUP_RANK", os.environ["RANK"]))
    local = int(os.environ["LOCAL_WORLD_SIZE"])
    trainer = lightning.Trainer(
        accelerator="cpu",
        strategy="ddp",
        devices=local,
        num_nodes=RANKS // local,
        max_steps=MAX_STEPS,
        callbacks=[best, EarlyStopping("loss", patience=2)],
        logger=False,
        enable_progress_bar=False,
    )
    module = Module()
    trainer.fit(module, DataLoader(rows, BATCH, shuffle=True), DataLoader(held_out, 8))
    hook.remove()
    module.load_state_dict(torch.load(best.best_model_path, weights_only=False)["state_dict"])
    return best.best_model_score.item(), model, trainer.global_step


logged, saved, steps = (with_lightning if KIND == "lightning" else with_trainer)(model)
if saved is not None:  # a sharded Trainer has loaded and evaluated its checkpoint itself
    with torch.no_grad():
        own = saved.eval()(held_out, labels=held_out).loss.item()
    assert math.isclose(own, logged, rel_tol=1e-5), (own, logged)
print(f"FINAL {logged:.5f} is the best and the saved loss, of {steps} steps", flush=True)
