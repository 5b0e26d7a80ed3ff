"""Loads and caches pretrained feature extractors for images that are uploaded to the web dashboard.

Loading happens in the background, so that no request blocks while weights are downloaded.
"""

import threading
from concurrent.futures import Future, wait

from gossip.builtin.backbones.catalog import Backbone
from gossip.builtin.backbones.extractor import Extractor
from gossip.errors import DataError, GossipError

# How long a request waits for an extractor. This is enough to load weights from disk; if loading takes longer, the page
# shows a waiting message and polls again.
WAIT_S = 1.0


class Extractors:
    """One extractor for each backbone, loaded in a thread of its own. Safe to use from several threads."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._futures: dict[Backbone, Future[Extractor]] = {}

    def get_if_loaded(self, backbone: Backbone) -> Extractor | None:
        """Return the backbone's extractor, or None while it is still loading.

        Raises:
            GossipError: If loading failed. The next call tries again.
        """
        with self._lock:
            future = self._futures.get(backbone)
            if future is None:
                future = self._futures[backbone] = Future()
                # Use a daemon thread: a thread pool would keep the server from exiting during a download.
                threading.Thread(target=_load, args=(backbone, future), name="backbone", daemon=True).start()
        if not wait([future], WAIT_S).done:
            return None
        with self._lock:
            if future.exception() and self._futures.get(backbone) is future:
                del self._futures[backbone]
        return future.result()


def _load(backbone: Backbone, future: Future[Extractor]) -> None:
    try:
        extractor = Extractor(backbone)
        extractor.load()
        future.set_result(extractor)
    except GossipError as error:
        future.set_exception(error)
    except Exception as error:  # for example out of memory; unless it is reported, the page waits forever
        future.set_exception(DataError(f"the backbone {backbone.name} cannot be loaded ({error!r})"))
