"""Runs a script of kohya's sd-scripts with a tiny U-Net: tiny_kohya.py SCRIPT ARGUMENTS...

sd-scripts has the sizes of Stable Diffusion's U-Net as constants, and ignores those of a model.
These agree with tiny_models/tiny_diffusion.py.
"""

import runpy
import sys

from library import original_unet

original_unet.BLOCK_OUT_CHANNELS = (16,)
original_unet.TIMESTEP_INPUT_DIM = 16
original_unet.TIME_EMBED_DIM = 64
original_unet.LAYERS_PER_BLOCK = 1
original_unet.LAYERS_PER_BLOCK_UP = 2
original_unet.NORM_GROUPS = 4
original_unet.TRANSFORMER_NORM_NUM_GROUPS = 4
original_unet.DOWN_BLOCK_TYPES = ["DownBlock2D"]
original_unet.UP_BLOCK_TYPES = ["CrossAttnUpBlock2D"]

del sys.argv[0]
runpy.run_path(sys.argv[0], run_name="__main__")
