"""Lightning's Trainer, with validation and checkpoints."""

import lightning
import tasks
import torch
from torch.utils.data import DataLoader

options = tasks.parse_options()


class Classifier(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.network = tasks.classifier()

    def training_step(self, batch):
        tasks.pad(options, len(batch[0]))
        return torch.nn.functional.cross_entropy(self.network(batch[0]), batch[1])

    def validation_step(self, batch):
        self.log("loss", torch.nn.functional.cross_entropy(self.network(batch[0]), batch[1]))

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters())
        scheduler = torch.optim.lr_scheduler.OneCycleLR(
            optimizer, 0.01, self.trainer.estimated_stepping_batches
        )
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


train_set, validation_set = tasks.classification_data(options.samples)
checkpoints = lightning.pytorch.callbacks.ModelCheckpoint(".", "last", enable_version_counter=False)
trainer = lightning.Trainer(
    max_epochs=options.epochs, logger=False, callbacks=checkpoints, enable_progress_bar=False
)
loaders = DataLoader(train_set, options.batch_size, shuffle=True), DataLoader(validation_set, 500)
trainer.fit(Classifier(), *loaders)
tasks.write_result(loss=trainer.callback_metrics["loss"].item())
