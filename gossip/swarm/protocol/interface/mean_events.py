"""The inputs and effects with which a node computes a mean of the members' models (protocol/ending/).

A *slice* is a run of the model's blocks. A *job* is one attempt at a mean, whose slices the workers keep until it is
dropped. The workers carry out these effects in order.
"""

from dataclasses import dataclass

from gossip.swarm.protocol.interface.messages import SliceRequest

# -- Inputs ---------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class MeanPrepared:
    """Training has stopped, and the model can be read for the final mean."""

    blocks: int  # the blocks that members average
    block_size: float  # the values in a block, or for which a block of a simulator's stand-in stands
    distrusted: tuple[bytes, ...] = ()  # peers whose updates have clearly done harm


@dataclass(frozen=True, slots=True)
class SliceEncoded:
    """The answer to a peer's request is encoded. `body` is None if the model cannot be read now."""

    peer: bytes
    number: int
    body: bytes | None


@dataclass(frozen=True, slots=True)
class SliceDecoded:
    """The answer to our request `number` has been read."""

    number: int
    missing: bytes = b""  # a bitmap of the slice's blocks that need more bits; empty once the slice is complete
    is_valid: bool = True


@dataclass(frozen=True, slots=True)
class SliceAveraged:
    """A slice has been averaged. `outliers` are the members that were left out of it; b"" stands for this one."""

    job: int
    index: int
    outliers: tuple[bytes, ...] = ()


@dataclass(frozen=True, slots=True)
class MeanDigested:
    """The digest of a job's whole mean, and the fewest models that any of its slices averages."""

    job: int
    digest: bytes
    models: int


@dataclass(frozen=True, slots=True)
class MeanLoaded:
    """The trainer has checked the final mean. `digest` identifies the model; it is empty if the mean was rejected."""

    digest: bytes


MeanInput = MeanPrepared | SliceEncoded | SliceDecoded | SliceAveraged | MeanDigested | MeanLoaded

# -- Effects --------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class PrepareMean:
    """Wait for the last step to end. Answered by MeanPrepared."""


@dataclass(frozen=True, slots=True)
class BeginMean:
    """Begin a job. If `is_final`, it reads the model as training has left it, and otherwise as it is now."""

    job: int
    slices: int
    bits: int
    is_final: bool


@dataclass(frozen=True, slots=True)
class DropMean:
    """Delete a job's slices."""

    job: int


@dataclass(frozen=True, slots=True)
class EncodeSlice:
    """Answer a request from a job's slices, or from the model itself if `job` is 0. Answered by SliceEncoded."""

    job: int
    peer: bytes
    request: SliceRequest


@dataclass(frozen=True, slots=True)
class DecodeSlice:
    """Read a peer's answer to our request, and keep it. Answered by SliceDecoded."""

    job: int
    peer: bytes
    request: SliceRequest
    body: bytes


@dataclass(frozen=True, slots=True)
class AverageSlice:
    """Average our slice with those that `peers` have sent. Answered by SliceAveraged.

    With `is_result`, that is the slice of the mean. Otherwise it is this node's contribution to it.
    """

    job: int
    index: int
    peers: tuple[bytes, ...]
    is_result: bool


@dataclass(frozen=True, slots=True)
class DigestMean:
    """Hash all slices of the mean. Answered by MeanDigested."""

    job: int


@dataclass(frozen=True, slots=True)
class LoadMean:
    """Check the job's mean, and make it the final model. Answered by MeanLoaded."""

    job: int


MeanEffect = PrepareMean | BeginMean | DropMean | EncodeSlice | DecodeSlice | AverageSlice | DigestMean | LoadMean
