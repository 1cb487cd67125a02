"""Language models on Python's documentation: TRL, LLaMA-Factory, nanoGPT and distilgpt2."""

import json
import pickle
import random
import subprocess
from pydoc_data.topics import topics

import numpy as np

from public.program import BENCHMARK, TINY_MODELS, TORCHVISION_PATH, Program, flags, python, shorten

ROW_CHARACTERS = 32
HELD_OUT_ROWS = 1000


def documentation() -> str:
    """Returns about 300 kB of ASCII text. Topics overlap, so repeated paragraphs are dropped."""
    paragraphs = [each for topic in topics.values() for each in topic.split("\n\n")]
    unique_paragraphs = list(dict.fromkeys(" ".join(each.split()) for each in paragraphs))
    random.Random(0).shuffle(unique_paragraphs)
    return " ".join(unique_paragraphs).encode("ascii", "ignore").decode()


class TinyLlama(Program):
    """LoRA on a tiny Llama with one token per character, briefly pretrained on source code."""

    def create_model(self, folders, train_rows):
        """Writes the model and the held-out rows, and returns the training rows."""
        text = documentation()
        starts = range(0, len(text) - ROW_CHARACTERS, ROW_CHARACTERS)
        rows = [text[start : start + ROW_CHARACTERS] for start in starts]
        random.Random(0).shuffle(rows)
        assets = self.assets(folders)
        (assets / "held_out.json").write_text(json.dumps(rows[-HELD_OUT_ROWS:]))
        self.run(folders, python(TINY_MODELS / "tiny_llama.py", assets))
        return rows[:train_rows]

    def trainer_settings(self, folders, seed):
        return {
            "model_name_or_path": self.assets(folders) / "model",
            "per_device_train_batch_size": self.batch_size,
            "learning_rate": 0.005,
            "logging_steps": 50,
            "save_strategy": "no",  # the adapter is saved at the end nevertheless
            "report_to": "none",
            "disable_tqdm": True,
            "use_cpu": True,
            "bf16": False,
            "seed": seed,
            "output_dir": "output",
        }

    def evaluate(self, folders, run_folder):
        # Not in a subprocess, so that the slow import of Transformers is paid only once.
        from tiny_models import tiny_llama

        return tiny_llama.evaluate(self.assets(folders), run_folder / "output")


class Trl(TinyLlama):
    """TRL's own script for supervised fine-tuning, which `trl sft` starts."""

    def create_assets(self, folders):
        rows = self.create_model(folders, train_rows=2400)
        data = self.assets(folders) / "data"
        data.mkdir()
        (data / "train.json").write_text(json.dumps([{"text": row} for row in rows]))

    def command(self, folders, seed, fraction=1.0):
        settings = self.trainer_settings(folders, seed) | {
            "dataset_name": self.assets(folders) / "data",
            "num_train_epochs": 2 * fraction,
            "gradient_checkpointing": False,
            "use_peft": True,
            "lora_r": 8,
            "lora_alpha": 16,
            "lora_target_modules": "all-linear",
        }
        return python("-m", "trl.scripts.sft", *flags(settings))


class LlamaFactory(TinyLlama):
    """Supervised fine-tuning with micro-batches of 1 and gradient accumulation."""

    def create_assets(self, folders):
        rows = self.create_model(folders, train_rows=1000)
        examples = [{"instruction": row[:1], "input": "", "output": row[1:]} for row in rows]
        assets = self.assets(folders)
        (assets / "train.json").write_text(json.dumps(examples))
        (assets / "dataset_info.json").write_text(json.dumps({"docs": {"file_name": "train.json"}}))
        # It imports torchaudio, which text does not need and whose wheel requires CUDA.
        (assets / "stubs").mkdir()
        (assets / "stubs" / "torchaudio.py").touch()

    def python_path(self, folders):
        source = self.checkout(folders) / "src"
        stubs = self.assets(folders) / "stubs"
        return [source, stubs, folders.packages("llama-factory"), *TORCHVISION_PATH]

    def command(self, folders, seed, fraction=1.0):
        settings = self.trainer_settings(folders, seed) | {
            "stage": "sft",
            "do_train": True,
            "finetuning_type": "lora",
            "lora_rank": 8,
            "lora_target": "all",
            "dataset_dir": self.assets(folders),
            "dataset": "docs",
            "template": "empty",
            "gradient_accumulation_steps": 4,
            "num_train_epochs": fraction,
            "lr_scheduler_type": "cosine",
            "warmup_ratio": 0.1,
            "disable_gradient_checkpointing": True,
        }
        return python("-m", "llamafactory.cli", "train", *flags(settings))


class NanoGpt(Program):
    """A character-level GPT. The script draws its batches without a DataLoader.

    Its seed is fixed, so `seed` selects a rotation of the text, which changes every batch.
    """

    ROTATIONS = 8
    VOCABULARY_SIZE = 128
    HELD_OUT_CHARACTERS = 32_000

    def create_assets(self, folders):
        tokens = np.array(list(documentation().encode()), dtype=np.uint16)
        train, held_out = np.split(tokens, [-self.HELD_OUT_CHARACTERS])
        for rotation in range(self.ROTATIONS):
            data = self.assets(folders) / str(rotation)
            data.mkdir()
            np.roll(train, rotation * len(train) // self.ROTATIONS).tofile(data / "train.bin")
            held_out.tofile(data / "val.bin")
            (data / "meta.pkl").write_bytes(pickle.dumps({"vocab_size": self.VOCABULARY_SIZE}))

    def python_path(self, folders):
        return [self.checkout(folders)]

    def command(self, folders, seed, fraction=1.0):
        steps = shorten(300, fraction)
        settings = {
            "dataset": self.assets(folders) / str(seed % self.ROTATIONS),
            "batch_size": self.batch_size,
            "gradient_accumulation_steps": 1,
            "block_size": 32,
            "n_layer": 2,
            "n_head": 4,
            "n_embd": 64,
            "learning_rate": 0.003,
            "min_lr": 0.0003,
            "beta2": 0.99,
            "max_iters": steps,
            "lr_decay_iters": steps,
            "warmup_iters": 15,
            "eval_interval": steps,  # the checkpoint is saved only after an evaluation
            "eval_iters": 2,
            "log_interval": 50,
            "device": "cpu",
            "dtype": "float32",
            "compile": False,
            "out_dir": "output",
        }
        checkout = self.checkout(folders)
        # The script reads configurator.py from the working directory.
        link = ["sh", "-c", 'ln -sf "$0" . && exec "$@"', str(checkout / "configurator.py")]
        return link + python(checkout / "train.py", *flags(settings))

    def evaluate(self, folders, run_folder):
        arguments = [self.assets(folders) / "0" / "val.bin", run_folder / "output" / "ckpt.pt"]
        return float(self.run(folders, python(TINY_MODELS / "nanogpt_loss.py", *arguments)))


class DistilGpt2(Program):
    """LoRA on a pretrained model, whose steps need no padding."""

    SCRIPT = BENCHMARK / "programs" / "distilgpt2_lora.py"

    def create_assets(self, folders):
        # Not in `environment`, which is offline.
        subprocess.run(python(self.SCRIPT, "--download"), check=True)

    def command(self, folders, seed, fraction=1.0):
        settings = {"batch-size": self.batch_size, "samples": shorten(384, fraction), "seed": seed}
        return python(self.SCRIPT, *flags(settings))
