"""The update rule of a swarm."""

from __future__ import annotations

from dataclasses import dataclass

from gossip.codec.interface import Codec
from gossip.codec.lattice import LATTICE


@dataclass(frozen=True, slots=True, kw_only=True)
class Rule:
    """Members train together only if their rules have the same name, and their codecs too."""

    name: str = "gossip"
    codec: Codec = LATTICE
