"""A Trainer with LasgdStrategy, on a single rank."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader, TensorDataset

from helpers import LIMIT_S, raise_any, wait_all
from lasgd.errors import ConfigurationError, PeerError
from training_runs import wait_until

pytestmark = pytest.mark.filterwarnings("ignore")  # Lightning's own, of which there are many


@pytest.fixture
def fit(tmp_path, monkeypatch):
    """Trains a small module on 64 samples, in batches of 8; returns the Trainer."""
    for name in ("RANK", "WORLD_SIZE", "LOCAL_RANK", "MASTER_ADDR", "MASTER_PORT"):
        monkeypatch.setenv(name, "")  # the strategy sets some, and monkeypatch takes them back
        monkeypatch.delenv(name)
    import lightning as L

    from lasgd.integrations.lightning import LasgdStrategy

    class Module(L.LightningModule):
        def __init__(self):
            super().__init__()
            self.layers = torch.nn.Sequential(torch.nn.Linear(2, 4), torch.nn.BatchNorm1d(4), torch.nn.Linear(4, 1))

        def training_step(self, batch, index):
            time.sleep(0.02)  # rounds keep up on a busy machine, so that every epoch has steps
            return self.layers(batch[0]).square().mean()

        def configure_optimizers(self) -> Any:
            return torch.optim.SGD(self.parameters(), lr=0.01)

    class Manual(Module):
        def __init__(self):
            super().__init__()
            self.automatic_optimization = False

        def training_step(self, batch, index):
            optimizer: Any = self.optimizers()
            schedule: Any = self.lr_schedulers()
            optimizer.zero_grad()
            self.manual_backward(super().training_step(batch, index))
            optimizer.step()
            schedule.step()

        def configure_optimizers(self):
            optimizer = super().configure_optimizers()
            return [optimizer], [torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, 16)]

    data = DataLoader(TensorDataset(torch.randn(64, 2)), batch_size=8)

    def fit(checkpoint=None, data=data, options=(), is_manual=False, **settings):
        settings = {"accelerator": "cpu", "devices": 1, "logger": False, "default_root_dir": tmp_path} | settings
        settings = {"strategy": LasgdStrategy(**dict(options)), "enable_progress_bar": False} | settings
        trainer = L.Trainer(**settings)
        trainer.fit(Manual() if is_manual else Module(), data, ckpt_path=checkpoint)
        return trainer

    return fit


def test_a_checkpoint_holds_the_final_average_and_more_epochs_resume_from_it(fit, tmp_path):
    trainer = fit(max_epochs=2)
    trainer.save_checkpoint(tmp_path / "end.ckpt")
    end = torch.load(tmp_path / "end.ckpt", weights_only=False)["state_dict"]
    [written] = tmp_path.glob("checkpoints/*.ckpt")
    checkpoint = torch.load(written, weights_only=False)
    assert checkpoint["lasgd"] == {"samples": 128}
    assert all(torch.equal(tensor, end[name]) for name, tensor in checkpoint["state_dict"].items())

    longer = fit(checkpoint=written, max_epochs=3)
    assert longer.current_epoch == 3
    assert 8 <= longer.global_step - trainer.global_step < 16


def test_the_final_average_is_saved_by_a_rank_that_learns_of_the_end_between_two_epochs(fit, tmp_path):
    from lightning.pytorch.callbacks import LambdaCallback

    def end(trainer, module):
        averaging = trainer.strategy.run.averaging
        averaging.stop()
        wait_until(lambda: averaging.finished, "the end")

    trainer = fit(max_epochs=3, callbacks=[LambdaCallback(on_train_epoch_end=end)])
    assert trainer.current_epoch == 2
    [written] = tmp_path.glob("checkpoints/epoch=1-*.ckpt")
    saved = torch.load(written, weights_only=False)["state_dict"]
    assert all(torch.equal(tensor, saved[name]) for name, tensor in trainer.lightning_module.state_dict().items())


@pytest.mark.parametrize("batch_size", [8, 4])  # 4: as many steps in an epoch as half the ranks take
def test_a_checkpoint_made_without_lasgd_leaves_the_epochs_that_it_has_not_done(fit, tmp_path, batch_size):
    data = DataLoader(TensorDataset(torch.randn(64, 2)), batch_size)
    plain = fit(strategy="auto", max_epochs=2, data=data)
    plain.save_checkpoint(tmp_path / "plain.ckpt")
    longer = fit(checkpoint=tmp_path / "plain.ckpt", max_epochs=4)
    assert 16 <= longer.global_step - plain.global_step < 24


def test_a_schedule_that_the_module_advances_with_each_step_follows_the_progress(fit):
    trained = fit(max_epochs=2, is_manual=True)
    assert trained.optimizers[0].param_groups[0]["lr"] < 0.01 / 2


def test_max_steps_are_those_of_every_rank_if_all_were_equally_fast(fit):
    assert fit(max_steps=11).global_step >= 11


@pytest.fixture
def both():
    """The strategies of two ranks, which share a store."""
    from lasgd.integrations.lightning import LasgdStrategy

    strategies, store = [LasgdStrategy(), LasgdStrategy()], torch.distributed.HashStore()
    for rank, strategy in enumerate(strategies):
        places: Any = SimpleNamespace(global_rank=lambda rank=rank: rank, world_size=lambda: 2)
        strategy.cluster_environment, strategy._store = places, store
    return strategies


def test_ranks_wait_for_each_other_before_and_after_the_training_but_not_during_it(both):
    first, second = both
    with ThreadPoolExecutor() as threads:
        waiting = threads.submit(second.broadcast, "its own")
        wait_until(lambda: second._store.num_keys() > 0, "the second rank")
        assert not waiting.done()
        first.broadcast("the first one's")
        assert waiting.result(LIMIT_S) == "the first one's"
    second.run = SimpleNamespace()
    assert second.broadcast("its own") == "its own"


def test_after_the_training_all_ranks_name_the_best_model_that_rank_0_has_written(both):
    from lightning.pytorch.callbacks import ModelCheckpoint

    saved = []
    for rank, strategy in enumerate(both):
        saved.append(ModelCheckpoint())
        saved[-1].best_model_path = f"step={rank}.ckpt"
        strategy._lightning_module = SimpleNamespace(trainer=SimpleNamespace(checkpoint_callbacks=saved[-1:]))
        strategy.run = SimpleNamespace(finish=lambda: None)
    raise_any(wait_all([strategy.on_train_end for strategy in both]))
    assert [callback.best_model_path for callback in saved] == ["step=0.ckpt"] * 2


def test_a_rank_that_times_out_raises(both):
    both[0]._timeout = timedelta(seconds=0.01)
    with pytest.raises(PeerError, match=r"rank 0 of 2: timed out waiting .* on all ranks"):
        both[0].barrier()


@pytest.mark.parametrize(
    ("settings", "said"),
    [
        ({"max_epochs": 1, "sync_batchnorm": True}, "sync_batchnorm=True makes ranks wait"),
        ({"max_epochs": 1, "reload_dataloaders_every_n_epochs": 1}, "leave out reload_dataloaders_every_n_epochs"),
        ({"max_epochs": 1, "overfit_batches": 1}, "leave it out, and give the data loader a .*Subset"),
        ({"max_epochs": -1}, r"Set max_epochs or max_steps, or .* LasgdStrategy\(samples=...\)"),
        ({"max_epochs": 1, "data": [[torch.randn(8, 2)]]}, r"LasgdStrategy\(batch_size=...\)"),
    ],
)
def test_what_cannot_work_gets_an_error_that_says_what_to_do(fit, settings, said):
    with pytest.raises(ConfigurationError, match=said):
        fit(**settings)
