"""Lets PyPI's torchvision be imported next to a CPU build of PyTorch, if this folder is on PYTHONPATH.

Its compiled detection operators need CUDA libraries, and importing it fails unless two of them are at least declared.
Classifiers and transforms use none of them.
"""

import torch

if torch.version.cuda is None:
    for name in ("nms", "qnms"):
        torch.library.define(f"torchvision::{name}", "(Tensor dets, Tensor scores, float iou_threshold) -> Tensor")
