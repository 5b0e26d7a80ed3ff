"""The default codec."""

from gossip.codec.interface import Codec


class Lattice(Codec):
    name = "lattice"


LATTICE = Lattice()
