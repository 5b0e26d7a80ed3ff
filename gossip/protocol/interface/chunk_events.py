"""The inputs and effects of a node that concern the chunks of its data set. The chunks' bytes pass through unread."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class PieceRead:
    """Input: what a ReadPiece asked for. body: None where the chunk is not there, or damaged."""

    peer: bytes
    number: int
    chunk: int
    body: bytes | None


@dataclass(frozen=True, slots=True)
class ChunkChecked:
    """Input: a chunk has arrived and is what the manifest says; or it is not there, and `why` says what is wrong."""

    chunk: int
    why: str = ""
    is_damaged: bool = False  # it came whole, with another SHA-256
    kept: int = 0  # bytes of it that are on the disk, to go on from


@dataclass(frozen=True, slots=True)
class AssignChunks:
    """Effect: train on these chunks from now on."""

    chunks: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class ReadPiece:
    """Effect: read a piece of a chunk for a peer. Answered by PieceRead."""

    peer: bytes
    number: int
    chunk: int
    offset: int


@dataclass(frozen=True, slots=True)
class StorePiece:
    """Effect: append a piece to an arriving chunk. Answered by ChunkChecked after the last one."""

    chunk: int
    offset: int
    body: bytes


@dataclass(frozen=True, slots=True)
class DownloadChunk:
    """Effect: get a chunk from a web server. Answered by ChunkChecked."""

    chunk: int


@dataclass(frozen=True, slots=True)
class DeleteChunk:
    """Effect: free the disk of a chunk that others have."""

    chunk: int


ChunkInput = PieceRead | ChunkChecked
ChunkEffect = AssignChunks | ReadPiece | StorePiece | DownloadChunk | DeleteChunk

DealChunks = AssignChunks  # its name up to version 0.3.0
