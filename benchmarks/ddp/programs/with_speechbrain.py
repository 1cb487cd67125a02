"""As in SpeechBrain's recipes, each rank anneals its learning rate by its own validation loss."""

import functools

import speechbrain as sb
import torch
from clusters import HELD_OUT, SEED, draw, mlp, pad_step
from speechbrain.nnet.schedulers import NewBobScheduler, update_learning_rate
from torch.nn.functional import cross_entropy


class Batches:
    def __len__(self):
        return 20

    def __iter__(self):
        for _ in range(len(self)):
            pad_step()
            yield draw(64)


class Classifier(sb.Brain):
    def compute_forward(self, batch, stage):
        return self.modules.network(batch[0])

    def compute_objectives(self, predictions, batch, stage):
        return cross_entropy(predictions, batch[1])

    def make_dataloader(self, dataset, stage, **options):
        return dataset

    def on_stage_end(self, stage, stage_loss, epoch=None):
        if stage == sb.Stage.VALID:
            _, lr = annealing(stage_loss)
            update_learning_rate(self.optimizer, lr)


options = {"device": "cpu", "distributed_backend": "gloo", "noprogressbar": True}
sb.utils.distributed.ddp_init_group(options)
torch.manual_seed(SEED)
network = mlp()
annealing = NewBobScheduler(0.01, annealing_factor=0.5, improvement_threshold=0.0025)
brain = Classifier({"network": network}, functools.partial(torch.optim.Adam, lr=0.01), {}, options)
brain.fit(range(25), Batches(), [HELD_OUT])
print(f"FINAL loss {cross_entropy(network(HELD_OUT[0]), HELD_OUT[1]):.4f}")
