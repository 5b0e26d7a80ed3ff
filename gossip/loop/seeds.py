"""Gives a member's global random generators seeds of its own, so that one fixed seed does not repeat others' work."""

import hashlib
import random
from typing import Any

import numpy as np


def own_seed(key: bytes, drawn: Any) -> int:
    """Mix a member's key with a generator's draw, so that its ranks' generators differ only where they did before."""
    return int.from_bytes(hashlib.sha256(key + repr(drawn).encode()).digest()[:4])


def reseed(key: bytes) -> None:
    """Reseed Python's and NumPy's global generators."""
    random.seed(own_seed(key, random.random()))
    np.random.seed(own_seed(key, np.random.random()))
