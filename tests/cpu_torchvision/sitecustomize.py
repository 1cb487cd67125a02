"""Lets PyPI's torchvision be imported next to a CPU build of PyTorch, if this folder is on
PYTHONPATH.

Its compiled detection operators need CUDA libraries, and importing it fails unless two of them are
at least declared. Classifiers and transforms use none of them. If CPU_NMS is set, detectors get a
slow non-maximum suppression.
"""

import os

import torch


def _nms(boxes, scores, iou_threshold):
    remaining, kept = scores.argsort(descending=True), []
    while len(remaining):
        best, others = remaining[:1], remaining[1:]
        kept.append(int(best))
        remaining = others[torchvision.ops.box_iou(boxes[best], boxes[others])[0] <= iou_threshold]
    return torch.tensor(kept, dtype=torch.int64)


if torch.version.cuda is None:
    for name in ("nms", "qnms"):
        torch.library.define(
            f"torchvision::{name}", "(Tensor dets, Tensor scores, float iou_threshold) -> Tensor"
        )
    if "CPU_NMS" in os.environ:
        import torchvision

        torchvision.ops.nms = _nms
