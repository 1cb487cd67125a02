"""Trains a digit classifier with Lightning and LASGD.

torchrun --nproc-per-node 2 lightning_digits.py        takes a few seconds; saves the model to digits.ckpt

If it is interrupted, the same command resumes from the checkpoint in digits-checkpoints.
"""

import lightning as L
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset, random_split

from lasgd.integrations.lightning import LasgdStrategy


class Classifier(L.LightningModule):
    """A standard LightningModule without any LASGD-specific code."""

    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Flatten(), nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10))

    def training_step(self, batch, batch_idx):
        images, labels = batch
        return nn.functional.cross_entropy(self.layers(images), labels)

    def validation_step(self, batch, batch_idx):
        images, labels = batch
        correct = self.layers(images).argmax(1) == labels
        self.log("accuracy", correct.float().mean(), prog_bar=True, sync_dist=True)

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), lr=0.1, momentum=0.9)
        steps = self.trainer.estimated_stepping_batches
        scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, max_lr=0.1, total_steps=steps)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


digits = load_digits()
data = TensorDataset(torch.tensor(digits.images, dtype=torch.float32) / 16, torch.tensor(digits.target))
train_data, test_data = random_split(data, [0.8, 0.2], torch.Generator().manual_seed(0))

checkpoints = ModelCheckpoint("digits-checkpoints", every_n_train_steps=50, save_last=True)
trainer = L.Trainer(strategy=LasgdStrategy(), accelerator="cpu", devices=2, max_epochs=10, callbacks=[checkpoints])
trainer.fit(
    Classifier(),
    DataLoader(train_data, batch_size=32, shuffle=True),
    DataLoader(test_data, batch_size=256),
    ckpt_path="last",
)
trainer.save_checkpoint("digits.ckpt")
