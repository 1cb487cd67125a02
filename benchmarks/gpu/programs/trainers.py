"""Trains a small GPT-2 with a public trainer, on two hosts with one rank each.

trainers.py trainer|lightning LAYERS WIDTH STEPS PRECISION
"""

import sys

import torch
import transformers
from outcome import checksum, print_result, read_statistics

VOCABULARY = 128
LENGTH = 32
BATCH = 16

name, precision = sys.argv[1], sys.argv[5]
layers, width, steps = map(int, sys.argv[2:5])
has_gpu = torch.cuda.is_available()
torch.manual_seed(0)
config = transformers.GPT2Config(
    vocab_size=VOCABULARY, n_layer=layers, n_embd=width, n_head=4, n_positions=LENGTH
)
model = transformers.GPT2LMHeadModel(config)
# Each token is the previous one plus 0, 1 or 2, so the best loss is log 3.
increments = torch.randint(3, (2 * BATCH * (steps + 2), LENGTH))
rows = (torch.randint(VOCABULARY, (len(increments), 1)) + increments.cumsum(1)) % VOCABULARY
samples = [{"input_ids": row, "labels": row} for row in rows]
validation, training = samples[: 4 * BATCH], samples[4 * BATCH :]


def train_with_trainer():
    arguments = transformers.TrainingArguments(
        "out",
        max_steps=steps,
        learning_rate=2e-3,
        per_device_train_batch_size=BATCH,
        bf16=has_gpu and precision == "bf16",
        use_cpu=not has_gpu,
        eval_strategy="steps",
        eval_steps=steps // 2,
        save_steps=steps // 2,
        save_on_each_node=True,
        report_to=[],
        disable_tqdm=True,
    )
    trainer = transformers.Trainer(
        model, arguments, train_dataset=training, eval_dataset=validation
    )
    trainer.train()
    return trainer.evaluate()["eval_loss"]


def train_with_lightning():
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model

        def training_step(self, batch):
            return self.model(**batch).loss

        def validation_step(self, batch):
            self.log("loss", self.model(**batch).loss, sync_dist=True)

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), 2e-3)

    trainer = lightning.Trainer(
        devices=1,
        num_nodes=2,
        strategy="ddp",
        precision="16-mixed" if has_gpu and precision == "fp16" else 32,
        max_steps=steps,
        val_check_interval=steps // 2,
        logger=False,
        enable_progress_bar=False,
    )
    load = torch.utils.data.DataLoader
    trainer.fit(Module(), load(training, BATCH, shuffle=True), load(validation, BATCH))
    return float(trainer.callback_metrics["loss"])


loss = train_with_trainer() if name == "trainer" else train_with_lightning()
print_result(loss=loss, checksum=checksum(model), **read_statistics())
