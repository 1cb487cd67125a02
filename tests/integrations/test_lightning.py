"""On a single rank, a Trainer with LasgdStrategy counts exactly like Lightning's own strategies."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader, TensorDataset

from lasgd.errors import ConfigurationError

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]  # Lightning's own, of which there are many


def loader(batch_size: int | None = 8):
    return DataLoader(TensorDataset(torch.arange(68.0).view(-1, 1)), batch_size)


@pytest.fixture
def fit(tmp_path, monkeypatch):
    """Trains a small module, by default on 68 samples in batches of 8. Returns the module, which has a `trace`."""
    for name in ("RANK", "WORLD_SIZE", "LOCAL_RANK", "MASTER_ADDR", "MASTER_PORT"):
        monkeypatch.setenv(name, "")  # the strategy sets some, and monkeypatch takes them back
        monkeypatch.delenv(name)
    import lightning as L

    from lasgd.integrations.lightning import LasgdStrategy

    class Module(L.LightningModule):
        def __init__(self, is_manual):
            super().__init__()
            self.layer, self.trace, self.seen = torch.nn.Linear(1, 1), [], []
            self.automatic_optimization = not is_manual

        def record(self, hook, batch_idx=None):
            rates = [group["lr"] for group in self.trainer.optimizers[0].param_groups]
            self.trace.append(
                (hook, self.current_epoch, batch_idx, self.global_step, self.trainer.is_last_batch, rates)
            )

        def training_step(self, batch, batch_idx):
            self.record("step", batch_idx)
            self.seen += batch[0].view(-1).tolist()
            loss = self.layer(batch[0] / 68).square().mean()
            if not self.automatic_optimization:
                optimizer: Any = self.optimizers()
                schedulers: Any = self.lr_schedulers()
                self.manual_backward(loss)
                for _ in range(2):
                    optimizer.step()
                schedulers[0].step()
                if self.trainer.is_last_batch:
                    schedulers[1].step()
            return loss

        def on_train_batch_end(self, outputs, batch, batch_idx):
            self.record("batch end", batch_idx)

        def validation_step(self, batch, batch_idx):
            self.record("validation")

        def on_train_epoch_end(self):
            self.record("epoch end")

        def configure_optimizers(self) -> Any:
            optimizer = torch.optim.SGD(self.parameters(), lr=0.01)
            step, epoch = (torch.optim.lr_scheduler.ExponentialLR(optimizer, gamma) for gamma in (0.99, 0.5))
            return [optimizer], [{"scheduler": step, "interval": "step"}, {"scheduler": epoch}]

    def fit(checkpoint=None, data=None, is_manual=False, **settings):
        settings = {"accelerator": "cpu", "devices": 1, "logger": False, "default_root_dir": tmp_path} | settings
        settings = {"strategy": LasgdStrategy(), "enable_progress_bar": False, "limit_val_batches": 1} | settings
        module = Module(is_manual)
        L.Trainer(**settings).fit(module, data or loader(), loader(), ckpt_path=checkpoint)
        return module

    return fit


@pytest.mark.parametrize(
    "settings",
    [
        {"max_epochs": 2},
        {"max_steps": 11, "val_check_interval": 4},
        {"max_epochs": 2, "accumulate_grad_batches": 2, "val_check_interval": 3},
        {"max_epochs": 2, "limit_train_batches": 4},
        {"max_epochs": 2, "use_distributed_sampler": False},
        {"max_epochs": 2, "is_manual": True},
        {"max_steps": 23, "is_manual": True},
    ],
    ids=str,
)
def test_hooks_see_the_counters_and_learning_rates_of_a_trainer_without_lasgd(fit, settings):
    assert fit(**settings).trace == fit(strategy="auto", **settings).trace


@pytest.mark.parametrize("use_distributed_sampler", [True, False])
def test_resuming_within_an_epoch_trains_on_exactly_the_remaining_samples(fit, tmp_path, use_distributed_sampler):
    from lightning.pytorch.callbacks import ModelCheckpoint

    saver = ModelCheckpoint(tmp_path, "{step}", every_n_train_steps=4, save_top_k=-1)
    whole = fit(max_epochs=2, callbacks=[saver], use_distributed_sampler=use_distributed_sampler)
    resumed = fit(tmp_path / "step=4.ckpt", max_epochs=2, use_distributed_sampler=use_distributed_sampler)
    assert resumed.seen == whole.seen[32:]
    assert resumed.trace == whole.trace[-len(resumed.trace) :]


def test_a_checkpoint_saved_after_the_training_can_be_extended_by_more_epochs(fit, tmp_path):
    fit(max_epochs=2).trainer.save_checkpoint(tmp_path / "end.ckpt")
    assert fit(tmp_path / "end.ckpt", max_epochs=2).seen == []
    longer = fit(tmp_path / "end.ckpt", max_epochs=3)
    assert (longer.global_step, longer.current_epoch, sorted(longer.seen)) == (27, 3, list(range(68)))


@pytest.mark.parametrize("batch_size", [8, 4])  # 4: as many steps in an epoch as half the ranks take
def test_a_checkpoint_made_without_lasgd_leaves_the_epochs_that_it_has_not_done(fit, tmp_path, batch_size):
    plain = fit(strategy="auto", max_epochs=2, data=loader(batch_size))
    plain.trainer.save_checkpoint(tmp_path / "plain.ckpt")
    steps = plain.global_step
    assert fit(tmp_path / "plain.ckpt", max_epochs=4).global_step - steps == 18


def test_a_loader_without_a_batch_size_gets_an_error_that_says_what_to_do(fit):
    with pytest.raises(ConfigurationError, match=r"LasgdStrategy\(batch_size=...\)"):
        fit(max_epochs=1, data=loader(batch_size=None), use_distributed_sampler=False)


def test_an_epoch_that_drops_its_last_samples_repeats_none(fit):
    seen = fit(max_epochs=3, data=DataLoader(loader().dataset, 24, drop_last=True)).seen
    assert [len(set(seen[first : first + 48])) for first in range(0, len(seen), 48)] == [48] * 3


@pytest.mark.parametrize("origin", [{"dirpath": "/theirs"}, {}])
def test_the_files_that_a_received_model_checkpoint_may_delete_are_in_its_own_folder(origin, tmp_path):
    from lasgd.integrations.lightning_checkpoints import _move_paths

    paths = ["/theirs/../../etc/passwd", "/home/user/thesis.tex", "../x", "/theirs/loss:0.5.ckpt"]
    state = origin | {"best_k_models": dict.fromkeys(paths, 0.0), "last_model_path": paths[1], "best_model_path": ""}
    _move_paths(state, str(tmp_path))
    for path in (*state["best_k_models"], state["last_model_path"]):
        assert tmp_path in (tmp_path / path).resolve().parents
    assert state["best_model_path"] == "" and state["dirpath"] == str(tmp_path)
    assert not origin or str(tmp_path / "loss:0.5.ckpt") in state["best_k_models"]
