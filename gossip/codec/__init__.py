"""Encodes arrays as payload bodies and decodes them. Every check of a peer's payload is in a decode function here."""

from gossip.codec.compressor import Compressor, Float32
from gossip.codec.interface import Codec
from gossip.codec.lattice import Lattice

__all__ = ["Codec", "Compressor", "Float32", "Lattice"]
