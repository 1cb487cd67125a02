"""Creates a tiny diffusion model, or prints the held-out loss of a trained one, with fixed noise.

Usage: tiny_diffusion.py create PROGRAM ASSETS
       tiny_diffusion.py evaluate PROGRAM ASSETS OUTPUT
"""

import json
import string
import sys
from pathlib import Path

if sys.argv[1] == "evaluate":
    # diffusers imports these if it finds them, which takes longer than the evaluation.
    sys.modules.update(transformers=None, peft=None, torchvision=None)

import diffusers
import numpy as np
import torch
from PIL import Image
from safetensors.torch import load_file, save_file

WIDTH = 16
GROUPS = 4
CAPTION_TOKENS = 16
LATENT_SIZE = 8


def create_tokenizer(folder):
    """Returns a tokenizer with one token per letter."""
    import transformers

    letters = list(string.ascii_lowercase)
    last_letters = [f"{letter}</w>" for letter in letters]
    tokens = [*letters, *last_letters, "<|startoftext|>", "<|endoftext|>"]
    folder.mkdir()
    (folder / "vocab.json").write_text(json.dumps({each: i for i, each in enumerate(tokens)}))
    (folder / "merges.txt").write_text("#version: 0.2\n")
    tokenizer = transformers.CLIPTokenizer.from_pretrained(folder, model_max_length=CAPTION_TOKENS)
    tokenizer.save_pretrained(folder)
    return tokenizer


def create_stable_diffusion(assets, vae_levels, mid_block_type):
    import transformers

    # sd-scripts looks for its tokenizer under this name.
    tokenizer = create_tokenizer(assets / "openai_clip-vit-large-patch14")
    text_config = transformers.CLIPTextConfig(
        vocab_size=len(tokenizer),
        hidden_size=WIDTH,
        intermediate_size=WIDTH,
        num_hidden_layers=1,
        num_attention_heads=2,
        max_position_embeddings=CAPTION_TOKENS,
        bos_token_id=tokenizer.bos_token_id,
        eos_token_id=tokenizer.eos_token_id,
    )
    vae = diffusers.AutoencoderKL(
        down_block_types=["DownEncoderBlock2D"] * vae_levels,
        up_block_types=["UpDecoderBlock2D"] * vae_levels,
        block_out_channels=[8] * vae_levels,
        norm_num_groups=GROUPS,
        mid_block_add_attention=False,
    )
    unet = diffusers.UNet2DConditionModel(
        sample_size=LATENT_SIZE,
        down_block_types=["DownBlock2D"],
        mid_block_type=mid_block_type,
        up_block_types=["CrossAttnUpBlock2D"],
        block_out_channels=[WIDTH],
        layers_per_block=1,
        norm_num_groups=GROUPS,
        cross_attention_dim=WIDTH,
        attention_head_dim=2,
    )
    scheduler = diffusers.DDPMScheduler(
        beta_start=0.00085,
        beta_end=0.012,
        beta_schedule="scaled_linear",
        clip_sample=False,
        steps_offset=1,
    )
    pipeline = diffusers.StableDiffusionPipeline(
        vae=vae,
        text_encoder=transformers.CLIPTextModel(text_config),
        tokenizer=tokenizer,
        unet=unet,
        scheduler=scheduler,
        safety_checker=None,
        feature_extractor=None,
        requires_safety_checker=False,
    )
    pipeline.save_pretrained(assets / "model")
    return pipeline


def load_held_out(assets):
    """Returns the images, (N, 3, H, W) in [-1, 1], and their captions."""
    paths = sorted((assets / "held_out").iterdir())
    pixels = torch.from_numpy(np.stack([Image.open(path).convert("RGB") for path in paths]))
    captions = [path.name.split("_")[0] for path in paths]
    return pixels.permute(0, 3, 1, 2) / 127.5 - 1, captions


def encode_held_out(pipeline, images, captions):
    """Returns the U-Net's inputs, which LoRA on the U-Net does not change."""
    latents = [pipeline.vae.encode(batch).latent_dist.sample() for batch in images.split(50)]
    tokens = pipeline.tokenizer(captions, padding="max_length", return_tensors="pt").input_ids
    return {
        "clean": torch.cat(latents).contiguous() * pipeline.vae.config.scaling_factor,
        "encoder_hidden_states": pipeline.text_encoder(tokens)[0],
    }


def create(program, assets):
    images, captions = load_held_out(assets)
    if program == "diffusers-unconditional":
        unet = diffusers.UNet2DModel(
            sample_size=images.shape[-1],
            down_block_types=["DownBlock2D"],
            mid_block_type=None,
            up_block_types=["UpBlock2D"],
            block_out_channels=[WIDTH],
            layers_per_block=1,
            norm_num_groups=GROUPS,
        )
        unet.save_config(assets / "model")
        save_file({"clean": images.contiguous()}, assets / "held_out.safetensors")
        return
    if program == "kohya":
        # sd-scripts requires a middle block, and latents of an eighth of the image's size.
        pipeline = create_stable_diffusion(assets, 4, "UNetMidBlock2DCrossAttn")
    else:
        pipeline = create_stable_diffusion(assets, 1, None)
    save_file(encode_held_out(pipeline, images, captions), assets / "held_out.safetensors")


def merge_lora(unet, output):
    """Adds an adapter of diffusers or of sd-scripts, whose alpha must equal its rank."""
    (path,) = output.glob("*.safetensors")
    factors = load_file(path)
    for name, module in unet.named_modules():
        diffusers_prefix = f"unet.{name}.lora."
        kohya_prefix = f"lora_unet_{name.replace('.', '_')}.lora_"
        for prefix in (diffusers_prefix, kohya_prefix):
            if f"{prefix}up.weight" in factors:
                up = factors.pop(f"{prefix}up.weight").flatten(1)
                down = factors.pop(f"{prefix}down.weight").flatten(1)
                module.weight.add_((up @ down).view_as(module.weight))
    unknown_keys = [key for key in factors if not key.endswith(".alpha")]
    if unknown_keys:
        raise ValueError(f"{path} has weights for layers that the U-Net lacks: {unknown_keys}")


def evaluate(program, assets, output):
    if program == "diffusers-unconditional":
        unet = diffusers.UNet2DModel.from_pretrained(output / "unet")
        scheduler = diffusers.DDPMScheduler.from_pretrained(output / "scheduler")
    else:
        unet = diffusers.UNet2DConditionModel.from_pretrained(assets / "model" / "unet")
        scheduler = diffusers.DDPMScheduler.from_pretrained(assets / "model" / "scheduler")
        merge_lora(unet, output)

    conditions = load_file(assets / "held_out.safetensors")
    clean = conditions.pop("clean")
    generator = torch.Generator().manual_seed(0)
    noise = torch.randn(clean.shape, generator=generator)
    timesteps = torch.randint(len(scheduler), (len(clean),), generator=generator)
    prediction = unet(scheduler.add_noise(clean, noise, timesteps), timesteps, **conditions).sample
    print(torch.nn.functional.mse_loss(prediction, noise).item())


if __name__ == "__main__":
    action, program, *paths = sys.argv[1:]
    torch.manual_seed(0)
    torch.set_grad_enabled(False)
    {"create": create, "evaluate": evaluate}[action](program, *map(Path, paths))
