"""Writes the configuration of a small U-Net, or prints a trained one's loss with fixed noise.

unet.py create FOLDER
unet.py evaluate FOLDER HELD_OUT_IMAGES
"""

import sys
from pathlib import Path

import diffusers
import numpy as np
import torch
from PIL import Image

SIZE = 16


def create(folder):
    unet = diffusers.UNet2DModel(
        sample_size=SIZE,
        down_block_types=["DownBlock2D"] * 2,
        up_block_types=["UpBlock2D"] * 2,
        block_out_channels=[32, 64],
        layers_per_block=1,
        norm_num_groups=8,
    )
    unet.save_config(folder)


@torch.no_grad()
def evaluate(folder, held_out):
    unet = diffusers.UNet2DModel.from_pretrained(folder / "unet")
    scheduler = diffusers.DDPMScheduler.from_pretrained(folder / "scheduler")
    paths = sorted(held_out.glob("*/*"))[::10]
    images = [Image.open(path).resize((SIZE, SIZE), Image.BILINEAR) for path in paths]
    clean = torch.from_numpy(np.stack(images)).permute(0, 3, 1, 2) / 127.5 - 1
    torch.manual_seed(0)
    noise = torch.randn(clean.shape)
    timesteps = torch.randint(len(scheduler), (len(clean),))
    prediction = unet(scheduler.add_noise(clean, noise, timesteps), timesteps).sample
    print(torch.nn.functional.mse_loss(prediction, noise).item())


action, *paths = sys.argv[1:]
{"create": create, "evaluate": evaluate}[action](*map(Path, paths))
