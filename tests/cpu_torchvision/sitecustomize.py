"""Lets PyPI's torchvision be imported next to a CPU build of PyTorch, if this folder is on
PYTHONPATH.

Its compiled detection operators need CUDA libraries, and importing it fails unless two of them are
at least declared. Classifiers and transforms use none of them. Detectors get a slow non-maximum
suppression.
"""

import sys


def _nms(boxes, scores, iou_threshold):
    import torchvision

    remaining, kept = scores.argsort(descending=True), []
    while len(remaining):
        best, others = remaining[:1], remaining[1:]
        kept.append(int(best))
        remaining = others[torchvision.ops.box_iou(boxes[best], boxes[others])[0] <= iou_threshold]
    return remaining.new_tensor(kept)


class _Finder:
    """Acts while torchvision is being imported, so that other processes need not load PyTorch."""

    def find_spec(self, name, path=None, target=None):
        if name not in ("torchvision.extension", "torchvision.ops.boxes"):
            return
        import torch

        if torch.version.cuda is not None:
            return
        if name == "torchvision.extension":
            schema = "(Tensor dets, Tensor scores, float iou_threshold) -> Tensor"
            for operator in ("nms", "qnms"):
                torch.library.define(f"torchvision::{operator}", schema)
            torch.library.impl("torchvision::nms", "cpu", _nms)
        else:
            sys.modules["torchvision.extension"]._assert_has_ops = lambda: None


sys.meta_path.insert(0, _Finder())
