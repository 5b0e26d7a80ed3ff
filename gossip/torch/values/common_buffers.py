"""Decides when a member takes the buffers of another: when it joins, and for those that training changes, at the end.

In between, each member updates its own. At the end, all take those of the member that has made the most steps, much as
DistributedDataParallel's ranks take the first one's. A private member offers nothing, and asks for all that it is
offered, since a choice would show which of its values differ.
"""

import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

import msgspec

from gossip.errors import NetworkError
from gossip.loop.node import BackgroundNode
from gossip.loop.saving.folder_checkpoint import save_interval_s
from gossip.loop.scoring import pool
from gossip.loop.sync.attachments import Entry, Offer, Snapshot, Values, download_values
from gossip.swarm.protocol.run_state.metrics import Reading
from gossip.torch.values.buffers import Buffers
from gossip.util.atomic_files import write_atomically

FILE_NAME = "member.buffers"
READ_EVERY_S, TIME_SHARE_MAX = 2.0, 0.005  # of looking for changes; also after steps 1, 2, 4, 8 and so on
ATTEMPTS_S = 60.0  # how long to keep asking members that cannot give their buffers yet
RETRY_S = 0.2
DONORS_MAX = 4
STEPS_MAX = 2**23  # float32 holds counts up to this exactly
FINAL_WAIT_S = 120.0  # for the other members' loops to reach the final model, and then for their downloads


class CommonBuffers:
    """Keeps one member's `Buffers` equal to the others'. Call it on the loop's thread.

    Attributes:
        offer: What the node serves to peers.
        taken: The values that came from elsewhere, until the caller clears them.
    """

    def __init__(self, buffers: Buffers, is_private: Callable[[], bool]) -> None:
        self.offer = Offer()
        self.taken: Values = {}
        self._buffers = buffers
        self._is_private = is_private
        self._path: Path | None = None
        self._steps = 0
        self._read_at = self._save_at = 0.0  # when these are next due
        self._is_saved = False
        self._final: Values = {}

    def restore(self, folder: Path, *, with_saved: bool) -> None:
        """Load the run folder's buffers. Without `with_saved`, leave those that the program's checkpoint has."""
        with suppress(OSError, msgspec.DecodeError):
            kept = msgspec.msgpack.decode((folder / FILE_NAME).read_bytes(), type=Snapshot)
            buffers = self._buffers
            names = [name for name, entry in kept.entries.items() if buffers.fits(name, entry)]
            self._take(kept.values(name for name in names if with_saved or not buffers.is_saved(name)))

    def download(self, node: BackgroundNode, *, is_required: bool = True) -> None:
        """Take the swarm's buffers. Raises NetworkError if they are required, and its members do not send them."""
        if not self._buffers.values:
            return
        has_them = self._download(node, node.comparable_peers, self._is_wanted, ATTEMPTS_S if is_required else 0.0)
        self._is_saved = False
        self._publish()
        if is_required and not has_them:
            raise NetworkError(
                f"no member has sent the model's buffers for {ATTEMPTS_S:.0f} s, and the swarm's parameters may not "
                "work without them; check the connection, and join again"
            )

    def begin(self, folder: Path) -> None:
        """Offer the buffers to peers, and keep them in the run folder."""
        self._path, self._is_saved = folder / FILE_NAME, False
        self._publish()
        self.save()

    def on_step(self) -> None:
        self._steps += 1
        began_at = time.perf_counter()
        is_due = self._steps.bit_count() == 1 or (began_at > self._read_at and not self.offer.is_in_use)
        if not (is_due and self._buffers.values):
            return
        if self._buffers.read() or self._is_private():
            self._is_saved = False
            self._publish()
        if began_at > self._save_at:
            self._write_file()
        self._read_at = began_at + max(READ_EVERY_S, (time.perf_counter() - began_at) / TIME_SHARE_MAX)

    def save(self) -> None:
        self._is_saved &= not self._buffers.read()
        self._write_file()

    def agree(self, node: BackgroundNode, steps: int) -> bool:
        """Take the final buffers, once the final model is loaded. Return False if they could not be had."""
        buffers = self._buffers
        buffers.read(is_thorough=True)
        if not buffers.have_changed:
            return True
        self._publish()

        def meet(name: str, value: float) -> Sequence[Reading]:
            return pool(
                node, name, Reading(node.key, value, 1), is_published=True, final_within_s=FINAL_WAIT_S
            ).readings

        readings = meet("buffers offered", 0.0 if self._is_private() else 1.0 + min(steps, STEPS_MAX))
        leader = max(readings, key=lambda reading: (reading.value, reading.key)).key

        def is_wanted(name: str, entry: Entry) -> bool:
            is_trained = entry.has_changed or (name in buffers.values and buffers.values[name][0].has_changed)
            return self._is_wanted(name, entry) and (is_trained or self._is_private())

        has_them = leader == node.key or self._download(node, lambda: [leader], is_wanted, attempts_s=5 * RETRY_S)
        meet("buffers taken", 0.0)  # the leader must not leave before the others have them
        self._final = {name: value for name, value in buffers.values.items() if value[0].has_changed}
        return has_them

    def restore_final(self) -> None:
        """Undo what steps after the end of the run have done to the buffers."""
        self._buffers.write(self._final)

    def delete_file(self) -> None:
        path, self._path = self._path, None
        if path is not None:
            with suppress(OSError):
                path.unlink()

    def _is_wanted(self, name: str, entry: Entry) -> bool:
        return (self._buffers.fits if self._is_private() else self._buffers.lacks)(name, entry)

    def _download(
        self,
        node: BackgroundNode,
        donors: Callable[[], list[bytes]],
        is_wanted: Callable[[str, Entry], bool],
        attempts_s: float,
    ) -> bool:
        """Return whether a donor has sent its values, or none has any to offer."""
        deadline = time.perf_counter() + attempts_s
        while not node.has_left:
            is_pending = False
            for donor in donors()[:DONORS_MAX]:
                result = download_values(partial(node.fetch_attachments, donor), is_wanted)
                is_pending |= result is None
                if result is not None and result[0]:
                    entries, values = result
                    self._buffers.mark_changed(name for name, entry in entries.items() if entry.has_changed)
                    self._take(values)
                    return True
            if not is_pending or time.perf_counter() > deadline:
                return not is_pending
            time.sleep(RETRY_S)
        return True

    def _take(self, values: Values) -> None:
        self._buffers.write(values)
        self.taken |= values

    def _publish(self) -> None:
        self.offer.snapshot = Snapshot.of({} if self._is_private() else self._buffers.values)

    def _write_file(self) -> None:
        if self._is_saved or self._path is None or not self._buffers.values:
            return
        data = msgspec.msgpack.encode(Snapshot.of(self._buffers.values))
        with suppress(OSError):  # the checkpoint reports a full disk
            write_atomically(self._path, data, durable=not self._steps)
            self._is_saved = True
        self._save_at = time.perf_counter() + save_interval_s(len(data))
