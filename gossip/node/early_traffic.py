"""Reports a node's network traffic to its supervisor process until status events show its rate in training.

A node may download a lot of data before it starts its event log. The supervisor creates a file next to the run's
folder. The node keeps writing its total bytes sent and received to that file, until the supervisor deletes the file.
"""

import contextlib
import os
import threading
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from gossip.platforms.files import open_descriptor

WRITE_EVERY_S = 0.1


class EarlyTraffic:
    """A run's traffic file. If it cannot be written, traffic is unknown until the node's first status event."""

    def __init__(self, run_dir: Path) -> None:
        self._path = run_dir.parent / f"{run_dir.name}.traffic"

    def request(self) -> None:
        """Create the file, which asks the node to report its traffic. Call this before the node starts."""
        with contextlib.suppress(OSError):
            self._path.write_bytes(_format_totals((0, 0)))

    def read(self) -> tuple[int, int]:
        """Return the bytes sent and received since the node's process started, or (0, 0) if unknown."""
        try:
            sent, received, checksum = map(int, self._path.read_bytes().split())
        except OSError, ValueError:
            return 0, 0
        # A wrong checksum means that the file was read in the middle of a write.
        return (sent, received) if checksum == sent + received else (0, 0)

    def end(self) -> None:
        """Delete the file, which tells the node to stop reporting."""
        with contextlib.suppress(OSError):
            self._path.unlink()

    @contextlib.contextmanager
    def reporting(self, totals: Callable[[], Iterable[int]]) -> Iterator[None]:
        """Write `totals()`, the bytes sent and received, from a background thread for as long as the file exists."""
        stop_event = threading.Event()

        def report() -> None:
            with contextlib.suppress(OSError), os.fdopen(open_descriptor(self._path, os.O_RDWR), "r+b", 0) as file:
                written = b""
                is_last = False
                while not is_last and os.fstat(file.fileno()).st_nlink:
                    is_last = stop_event.wait(WRITE_EVERY_S)
                    with contextlib.suppress(RuntimeError):  # another thread added a counter during `totals()`
                        if (line := _format_totals(totals())) != written:
                            file.seek(0)
                            file.write(line)
                            written = line

        thread = threading.Thread(target=report, name="early traffic", daemon=True)
        thread.start()
        try:
            yield
        finally:
            stop_event.set()
            thread.join()


def _format_totals(totals: Iterable[int]) -> bytes:
    sent, received = totals
    return b"%20d %20d %20d\n" % (sent, received, sent + received)
