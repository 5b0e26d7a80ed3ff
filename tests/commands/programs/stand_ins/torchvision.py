"""A stand-in for torchvision, whose build on PyPI does not load beside PyTorch's build for CPUs.

To train a detector, ultralytics needs only its non-maximum suppression, and has one of its own.
"""

from types import SimpleNamespace
from typing import Any


def _nms(boxes: Any, scores: Any, iou_threshold: float) -> Any:
    from ultralytics.utils.nms import TorchNMS

    return TorchNMS.fast_nms(boxes, scores, iou_threshold)  # its `nms` would call this function again


ops = SimpleNamespace(nms=_nms)
