"""Keeps a member on its GPU, although its program sets CUDA_VISIBLE_DEVICES as if it had the host to itself.

Many scripts do that, and so does `device=0` in older versions of ultralytics. A .pth file in the host's environment
calls `keep` at the start of each Python process that has VARIABLE.
"""

import os

VARIABLE = "GOSSIP_MEMBER_GPU"
VISIBLE_DEVICES = "CUDA_VISIBLE_DEVICES"


class _Environment(type(os.environ)):  # type: ignore[misc]
    def __setitem__(self, name: str, value: str) -> None:
        chooses_gpu = name == VISIBLE_DEVICES and value not in ("", "-1")
        super().__setitem__(name, self.get(VARIABLE, value) if chooses_gpu else value)


def keep() -> None:
    """From now on, any choice of GPUs in this process means the member's. It may still choose to have none."""
    os.environ.__class__ = _Environment
    os.environ[VISIBLE_DEVICES] = os.environ.get(VISIBLE_DEVICES, os.environ[VARIABLE])
