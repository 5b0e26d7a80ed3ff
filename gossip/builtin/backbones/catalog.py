"""The backbones that gossip can run. Imports no numpy, because every command that reads an experiment imports it.

To add one, add an entry to BACKBONES, and a module with a class that implements `extractor.Network`. For
`gossip export` it also needs a graph: see `onnx_graph`.
"""

import difflib
from dataclasses import dataclass

from gossip.errors import SpecError

NONE = "none"  # the backbone name that means: use no backbone, and train directly on pixels


@dataclass(frozen=True, slots=True, kw_only=True)
class Backbone:
    """A pretrained network, and the file model.safetensors with its weights on the Hugging Face hub."""

    name: str
    repository: str
    revision: str  # a commit of the repository
    bytes: int
    sha256: str
    licence: str
    module: str  # the module that implements the forward pass, in a class `Network`
    side: int  # width and height of the input, in pixels
    features: int  # size of the feature vector
    # The cost of one forward pass, in GFLOP. For a network that is limited by memory bandwidth, this is the GFLOP of a
    # matrix product that takes the same time.
    gflop: float

    @property
    def shape(self) -> tuple[int, int, int]:
        """The input's height, width and channels."""
        return self.side, self.side, 3


# The most accurate one first.
BACKBONES = {
    backbone.name: backbone
    for backbone in (
        Backbone(
            name="dinov2-small",
            repository="facebook/dinov2-small",
            revision="ed25f3a31f01632728cabb09d1542f84ab7b0056",
            bytes=88_249_960,
            sha256="ae1e99fcefd534ed978cdeb8326f08030c96e28b7a81ffcbc98a857c84d14be1",
            licence="Apache-2.0",
            module="gossip.builtin.backbones.dinov2",
            side=224,
            features=384,
            gflop=12.2,
        ),
        Backbone(
            name="mobilenetv3-large",
            repository="timm/mobilenetv3_large_100.ra_in1k",
            revision="96f46a1c52932f27492dff66c72378eb99b443a7",
            bytes=22_058_321,
            sha256="f425af34cc1cead2b5d6211f789a1f30b94835dc32f9c0fcc5a916e4fd2dde85",
            licence="Apache-2.0",
            module="gossip.builtin.backbones.mobilenet",
            side=224,
            features=1280,
            gflop=0.7,
        ),
    )
}


def find_backbone(name: str, sha256: str = "") -> Backbone:
    """Look up a backbone.

    Args:
        name: Its name or Hugging Face repository, case-insensitive.
        sha256: The checksum that its weights must have, if any.

    Raises:
        SpecError: If the name is unknown, or the checksum differs.
    """
    by_name = {entry.repository.lower(): entry for entry in BACKBONES.values()} | BACKBONES
    match = by_name.get(name.strip().lower())
    if match is None and sha256:
        raise SpecError(f"this version of gossip does not have the backbone {name}; upgrade it")
    if match is None:
        suggestions = difflib.get_close_matches(name.lower(), BACKBONES, n=1, cutoff=0.4)
        hint = f"did you mean {suggestions[0]}? " if suggestions else ""
        raise SpecError(
            f"no such backbone or folder; {hint}expected {', '.join(BACKBONES)}, {NONE}, or a folder with the weights"
        )
    if sha256 and sha256 != match.sha256:
        raise SpecError(
            f"the backbone {name} with the checksum {sha256[:12]} is required, but this version of gossip has "
            f"{match.sha256[:12]}; use the version that the model was trained with"
        )
    return match
