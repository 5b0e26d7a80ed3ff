"""Reads, writes and downloads data set chunks for the engine: one thread for disk access, and one per download.

The engine drives the node's protocol. It requests each operation with an `Effect` object, and receives the result as an
event. A `ChunkChecked` event reports that a chunk has arrived or, if it carries an error message, that the chunk is
unavailable.
"""

import queue
import threading
from collections.abc import Callable
from functools import partial

from gossip.data.arriving import ArrivingData, ChunkSampler
from gossip.data.chunk_files import ChunkFiles, DamagedError
from gossip.errors import DataError, cause
from gossip.swarm.protocol.interface import chunk_events as chunks
from gossip.swarm.protocol.interface import events as ev
from gossip.swarm.protocol.interface.messages import MANIFEST, PIECE_BYTES


class ChunkWorkers:
    """Runs the engine's chunk operations in the background.

    `deliver` receives their results, and must be thread-safe.
    """

    def __init__(
        self, files: ChunkFiles, data: ArrivingData, sampler: ChunkSampler, deliver: Callable[[ev.Input], None]
    ) -> None:
        self.failure: BaseException | None = None  # the disk thread's exception; the main loop re-raises it
        self._files = files
        self._data = data
        self._sampler = sampler
        self._deliver = deliver
        self._jobs: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()
        sampler.on_load_needed = lambda: self._jobs.put(
            self._load_planned_chunks
        )  # the sampler has chosen the chunks to load next
        self._jobs.put(self._load_planned_chunks)
        threading.Thread(target=self._run, name="data", daemon=True).start()  # safe to abandon at exit

    def submit(self, effect: ev.Effect) -> None:
        """Start the operation that `effect` describes. Its result is passed to `deliver`."""
        match effect:
            case chunks.AssignChunks(assigned_chunks):
                self._sampler.assign(assigned_chunks)
            case chunks.DownloadChunk(chunk):
                threading.Thread(target=self._download, args=(chunk,), name="download", daemon=True).start()
            case chunks.ReadPiece(peer, request_id, chunk, offset):
                self._jobs.put(partial(self._read_piece, peer, request_id, chunk, offset))
            case chunks.StorePiece(chunk, offset, body):
                self._jobs.put(partial(self._store_piece, chunk, offset, body))
            case chunks.DeleteChunk(chunk):
                self._jobs.put(partial(self._files.delete, chunk))

    def _run(self) -> None:
        try:
            while True:
                self._jobs.get()()
        except BaseException as error:  # hand it to the main loop
            self.failure = error
            self._deliver(ev.Tick())  # wakes the main loop

    def _load_planned_chunks(self) -> None:
        for chunk in self._sampler.load():  # `load` returns the chunks that it could not read
            self._deliver(chunks.ChunkChecked(chunk, "its file was changed or deleted"))

    def _read_piece(self, peer: bytes, request_id: int, chunk: int, offset: int) -> None:
        if chunk == MANIFEST:
            body: bytes | None = self._files.manifest_content[offset : offset + PIECE_BYTES]
        else:
            body = self._files.read_range(chunk, offset, PIECE_BYTES)
        self._deliver(chunks.PieceRead(peer, request_id, chunk, body))

    def _store_piece(self, chunk: int, offset: int, body: bytes) -> None:
        try:
            if self._files.receive(chunk, offset, body):
                self._on_arrived(chunk)
        except DamagedError as error:
            self._deliver(chunks.ChunkChecked(chunk, str(error), is_damaged=True))
        except OSError as error:
            self._deliver(chunks.ChunkChecked(chunk, cause(error)))

    def _download(self, chunk: int) -> None:
        try:
            self._files.download(chunk)
        except (DataError, OSError) as error:
            self._deliver(chunks.ChunkChecked(chunk, cause(error), stored_bytes=self._files.received_bytes(chunk)))
            return
        self._jobs.put(partial(self._on_arrived, chunk))

    def _on_arrived(self, chunk: int) -> None:
        if self._data.manifest.chunks[chunk].part == "train":
            self._sampler.arrived(chunk)
        elif (content := self._files.read(chunk)) is not None:
            self._data.add_test_chunk(chunk, content)
        self._deliver(chunks.ChunkChecked(chunk))
