"""Diffusion models on CIFAR-10: two examples of diffusers, and kohya's sd-scripts."""

import json

from PIL import Image

from public.program import (
    BENCHMARK,
    TINY_MODELS,
    TORCHVISION_PATH,
    Program,
    cifar_images,
    flags,
    python,
    shorten,
)

HELD_OUT_IMAGES = 500


class Diffusion(Program):
    """A program whose model tiny_models/tiny_diffusion.py creates and evaluates."""

    def write_images(self, folders, train_folder, count, size):
        """Writes the training and held-out images, and returns the former's captions by name."""
        splits = [
            ("train", train_folder, count),
            ("val", self.assets(folders) / "held_out", HELD_OUT_IMAGES),
        ]
        for split, folder, split_count in splits:
            folder.mkdir(parents=True)
            for index, path in enumerate(cifar_images(folders, split, split_count)):
                image = Image.open(path).resize((size, size))
                image.save(folder / f"{path.parent.name}_{index}.png")
        return {path.name: path.name.split("_")[0] for path in sorted(train_folder.iterdir())}

    def run_script(self, folders, action, *paths):
        script = TINY_MODELS / "tiny_diffusion.py"
        return self.run(folders, python(script, action, self.name, self.assets(folders), *paths))

    def python_path(self, folders):
        return [self.checkout(folders) / "src", folders.packages("diffusers"), *TORCHVISION_PATH]

    def evaluate(self, folders, run_folder):
        return float(self.run_script(folders, "evaluate", run_folder / "output"))


class Unconditional(Diffusion):
    """A U-Net from scratch, with a moving average. The script has no seed: all its runs differ."""

    def create_assets(self, folders):
        self.write_images(folders, self.assets(folders) / "train", count=1200, size=8)
        self.run_script(folders, "create")

    def command(self, folders, seed, fraction=1.0):
        settings = {
            "train_data_dir": self.assets(folders) / "train",
            "model_config_name_or_path": self.assets(folders) / "model",
            "resolution": 8,
            "train_batch_size": self.batch_size,
            "num_epochs": shorten(4, fraction),
            "learning_rate": 0.002,
            "lr_warmup_steps": 15,
            "eval_batch_size": 1,
            "ddpm_num_inference_steps": 2,
            "checkpointing_steps": 10_000,
            "output_dir": "output",
        }
        examples = self.checkout(folders) / "examples"
        script = examples / "unconditional_image_generation" / "train_unconditional.py"
        return python(script, *flags(settings), "--use_ema", "--random_flip")


class TextToImageLora(Diffusion):
    """LoRA on a randomly initialized Stable Diffusion, for a number of steps."""

    def create_assets(self, folders):
        train = self.assets(folders) / "train"
        captions = self.write_images(folders, train, count=1200, size=4)
        rows = [json.dumps({"file_name": name, "text": text}) for name, text in captions.items()]
        (train / "metadata.jsonl").write_text("\n".join(rows))
        self.run_script(folders, "create")

    def command(self, folders, seed, fraction=1.0):
        settings = {
            "pretrained_model_name_or_path": self.assets(folders) / "model",
            "train_data_dir": self.assets(folders) / "train",
            "resolution": 4,
            "train_batch_size": self.batch_size,
            "max_train_steps": shorten(280, fraction),
            "learning_rate": 0.005,
            "lr_scheduler": "cosine",
            "lr_warmup_steps": 0,
            "checkpointing_steps": 10_000,
            "seed": seed,
            "output_dir": "output",
        }
        script = self.checkout(folders) / "examples/text_to_image/train_text_to_image_lora.py"
        return python(script, *flags(settings), "--random_flip")


class Kohya(Diffusion):
    """train_network.py with batches of 1, which its dataset forms itself."""

    def create_assets(self, folders):
        train = self.assets(folders) / "train" / "1_photo"  # <repeats>_<class>
        captions = self.write_images(folders, train, count=100, size=64)
        for name, text in captions.items():
            (train / name).with_suffix(".txt").write_text(text)
        self.run_script(folders, "create")

    def python_path(self, folders):
        return [self.checkout(folders), folders.packages("kohya"), *TORCHVISION_PATH]

    def command(self, folders, seed, fraction=1.0):
        settings = {
            "pretrained_model_name_or_path": self.assets(folders) / "model",
            "tokenizer_cache_dir": self.assets(folders),
            "train_data_dir": self.assets(folders) / "train",
            "caption_extension": ".txt",
            "resolution": 64,
            "train_batch_size": self.batch_size,
            "max_train_steps": shorten(300, fraction),
            "network_module": "networks.lora",
            "network_dim": 4,
            "network_alpha": 4,
            "optimizer_type": "AdamW",
            "learning_rate": 0.002,
            "lr_scheduler": "cosine",
            "max_data_loader_n_workers": 0,
            "seed": seed,
            "output_dir": "output",
            "output_name": "lora",
        }
        switches = ["--cache_latents", "--network_train_unet_only", "--sdpa"]
        script = self.checkout(folders) / "train_network.py"
        return python(BENCHMARK / "programs" / "tiny_kohya.py", script, *flags(settings), *switches)
