"""One rank of accuracy/fine_tuning.py: python fine_tuning_rank.py FOLDER ddp|lasgd BATCH_SIZE SEED.

FOLDER holds `job.json`, which names the model and lists the tokenized samples. Output goes to the working directory.
"""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path
from typing import Any

import torch
from datasets import Dataset
from peft import LoraConfig
from transformers import AutoModelForCausalLM, set_seed
from trl import SFTConfig, SFTTrainer

from lasgd.integrations.transformers import Trainer


class RecordingTrainer(SFTTrainer):
    """Appends the time, the global step and the samples of every step to `steps.jsonl`."""

    min_sample_s = 0.0

    def training_step(self, model: Any, inputs: Any, *args: Any, **kwargs: Any) -> Any:
        samples = inputs["input_ids"].tolist()
        loss = super().training_step(model, inputs, *args, **kwargs)
        time.sleep(self.min_sample_s * len(samples))
        with open("steps.jsonl", "a") as file:
            print(json.dumps({"time": time.time(), "step": self.state.global_step, "samples": samples}), file=file)
        return loss


class LasgdTrainer(Trainer, RecordingTrainer):
    pass


def main(folder: str, how: str, batch_size: str, seed: str) -> None:
    job = json.loads(Path(folder, "job.json").read_text())
    set_seed(int(seed))
    trainer = (LasgdTrainer if how == "lasgd" else RecordingTrainer)(
        model=AutoModelForCausalLM.from_pretrained(job["model"], dtype=torch.float32),
        peft_config=LoraConfig(r=8, target_modules="all-linear", task_type="CAUSAL_LM"),
        args=SFTConfig(
            "output",
            num_train_epochs=1,
            per_device_train_batch_size=int(batch_size),
            learning_rate=job["lr"],
            warmup_steps=5,
            save_steps=job["save_steps"],
            save_total_limit=2,
            seed=int(seed),
            gradient_checkpointing=False,
            bf16=False,
            use_cpu=True,
            disable_tqdm=True,
            report_to="none",
        ),
        train_dataset=Dataset.from_dict({"input_ids": job["train"]}),
    )
    trainer.min_sample_s = job["min_sample_s"] if how == "lasgd" else 0.0
    trainer.train(resume_from_checkpoint=how == "lasgd")  # Transformers' own Trainer needs a checkpoint to resume
    trainer.save_model("adapter")


if __name__ == "__main__":
    main(*sys.argv[1:])
