"""The inputs and effects of a node that concern the chunks of its data set.

An *input* is an event that the node receives, and an *effect* is I/O that the node requests. The protocol treats the
contents of chunks as opaque bytes.
"""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class PieceRead:
    """Input: the result of a ReadPiece. `body` is None if the chunk is missing or damaged."""

    peer: bytes
    number: int  # id of the peer's request
    chunk: int
    body: bytes | None


@dataclass(frozen=True, slots=True)
class ChunkChecked:
    """Input: the result of verifying a chunk's checksum. `why` holds the error, or "" on success."""

    chunk: int
    why: str = ""
    is_damaged: bool = False  # the download was complete, but its SHA-256 is wrong
    stored_bytes: int = 0  # bytes already on disk, from which the download can resume


@dataclass(frozen=True, slots=True)
class AssignChunks:
    """Effect: train on these chunks from now on."""

    chunks: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class ReadPiece:
    """Effect: read a piece of a chunk for a peer. Answered by PieceRead."""

    peer: bytes
    number: int  # id of the peer's request
    chunk: int
    offset: int


@dataclass(frozen=True, slots=True)
class StorePiece:
    """Effect: append a piece to a chunk that is being downloaded. ChunkChecked follows the last piece."""

    chunk: int
    offset: int
    body: bytes


@dataclass(frozen=True, slots=True)
class DownloadChunk:
    """Effect: get a chunk from a web server. Answered by ChunkChecked."""

    chunk: int


@dataclass(frozen=True, slots=True)
class DeleteChunk:
    """Effect: delete a chunk that other members also hold, to free disk space."""

    chunk: int


ChunkInput = PieceRead | ChunkChecked
ChunkEffect = AssignChunks | ReadPiece | StorePiece | DownloadChunk | DeleteChunk
