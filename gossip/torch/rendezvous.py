"""Finds the ranks that train a model, checks that they have all reached the same call, and passes messages among them.

None of this uses collective operations. One that only some ranks enter hangs, or is matched with an unrelated one. A
collective also waits for the GPU, and is aborted after ten minutes, whereas a download may take hours. So the ranks use
the key-value store of torch.distributed.
"""

import gc
import pickle
import threading
import time
import warnings
import weakref
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

from torch import distributed, nn
from torch.nn.parallel import DistributedDataParallel

from gossip.errors import GossipError

WARN_AFTER_S = 20.0
POLL_S = 0.005
# A waiting rank sleeps for a tenth of the time that it has waited, within these bounds.
MESSAGE_POLL_S = 0.0001, 0.05
HEARTBEAT_S = 5.0
SILENCE_MAX_S = 120.0  # a rank without a heartbeat for this long has died

# How often this process has joined a swarm, keyed by the ranks of the process group.
_join_counts: Counter[tuple[int, ...]] = Counter()


def find_process_group(model: nn.Module) -> Any:
    """Return the process group of the DistributedDataParallel that trains this model, or None without several ranks."""
    wrapper = find_wrapper(model)
    return (
        wrapper.process_group if wrapper is not None and distributed.get_world_size(wrapper.process_group) > 1 else None
    )


@contextmanager
def without_buffer_broadcasts(wrapper: Any) -> Iterator[None]:
    """Let one rank alone evaluate a DistributedDataParallel, which otherwise broadcasts its buffers first."""
    was_required = getattr(wrapper, "require_forward_param_sync", None)
    if was_required is not None:
        wrapper.require_forward_param_sync = False
    try:
        yield
    finally:
        if was_required is not None:
            wrapper.require_forward_param_sync = was_required


def find_wrapper(model: nn.Module) -> Any:
    """Return the DistributedDataParallel that trains this model, or None."""
    if not (distributed.is_available() and distributed.is_initialized()):
        return None
    classes = [DistributedDataParallel]
    for cls in classes:
        classes += cls.__subclasses__()
    trained = {parameter for parameter in model.parameters() if parameter.requires_grad}
    # A module has no reference to its wrapper, so the garbage collector is asked for all wrapper instances.
    for candidate in (*model.modules(), *gc.get_referrers(*classes)):
        if (
            type(candidate) in classes
            and hasattr(candidate, "reducer")
            and not trained.isdisjoint(candidate.parameters())
        ):
            return candidate
    return None


class Rendezvous:
    """Checks that all ranks make the same call after the same step. Each rank creates one when it joins."""

    def __init__(self, group: Any) -> None:
        ranks = tuple(distributed.get_process_group_ranks(group))
        _join_counts[ranks] += 1
        store = distributed.distributed_c10d._get_default_store()
        self._store = distributed.PrefixStore(f"gossip {ranks} {_join_counts[ranks]}", store)
        self._world_size = len(ranks)
        self._rank = distributed.get_rank(group)
        self._is_first = self._rank == 0
        self._messages: Counter[int] = Counter()  # how many each rank has sent
        has_ended = threading.Event()
        self.close = weakref.finalize(self, has_ended.set)
        threading.Thread(target=_beat, args=(self._store, self._rank, has_ended), name="heartbeat", daemon=True).start()
        self._steps = 0
        self._calls: Counter[str] = Counter()  # how often each call was made since the last step

    def on_step(self) -> None:
        """Count a step of all ranks."""
        self._steps += 1
        self._calls.clear()

    def wait_for_all_ranks(self, call: str) -> str:
        """Wait for the other ranks, and warn after WARN_AFTER_S. Returns the call's key in the store."""
        key = self._arrive(call)
        if not self._wait_for_all(key, WARN_AFTER_S):
            warnings.warn(
                f"rank {distributed.get_rank()} has waited {WARN_AFTER_S:g} s in {call} for the other ranks, and "
                "keeps waiting; all ranks must get there after the same step",
                stacklevel=4,
            )
        return key

    def is_called_by_all(self, call: str, timeout_s: float) -> bool:
        """Return whether all ranks make this call before the first rank times out. All callers get the same result."""
        if not self._is_first:
            return self._wait_for_message(f"{self.wait_for_all_ranks(call)} is joint", sender=0) == b"True"
        key = self._arrive(call)
        is_called_by_all = self._wait_for_all(key, timeout_s)
        self._store.set(f"{key} is joint", str(is_called_by_all))
        return is_called_by_all

    def share(self, value: Any, sender: int = 0) -> Any:
        """Return the sender's value on every rank. The sender does not wait, and the others wait as long as it lives.

        Raises:
            GossipError: If the sender has died, or has called `fail`.
        """
        self._messages[sender] += 1
        key = f"message {sender} {self._messages[sender]}"
        if self._rank == sender:
            self._store.set(key, pickle.dumps(value))
            return value
        value = pickle.loads(self._wait_for_message(key, sender))
        if self._store.add(f"{key} read", 1) == self._world_size - 1:
            self._store.delete_key(f"{key} read")
            self._store.delete_key(key)
        return value

    def gather(self, value: Any) -> list[Any]:
        """Return the values of all ranks on every rank."""
        return [self.share(value, sender) for sender in range(self._world_size)]

    def wait_until_read(self) -> None:
        """Let the first rank wait until all have read its last message. It may hold the store, and may exit next."""
        deadline = time.perf_counter() + WARN_AFTER_S
        while (
            self._is_first and self._store.check([f"message 0 {self._messages[0]}"]) and time.perf_counter() < deadline
        ):
            time.sleep(POLL_S)

    def fail(self, reason: str) -> None:
        """Make the ranks that wait for this one raise an error."""
        with suppress(RuntimeError):  # the store is gone, which they notice too
            self._store.set(f"failed {self._rank}", reason)

    def _wait_for_message(self, key: str, sender: int) -> bytes:
        try:
            self._wait_for_key(key, sender)
            return bytes(self._store.get(key))
        except distributed.DistNetworkError as error:
            raise GossipError("the process that holds the ranks' store, usually rank 0, has ended") from error

    def _wait_for_key(self, key: str, sender: int) -> None:
        began_at = heard_at = checked_at = time.perf_counter()
        beats = None
        while not self._store.check([key]):
            now = time.perf_counter()
            if now > checked_at + MESSAGE_POLL_S[1]:
                checked_at = now
                if self._store.check([f"failed {sender}"]) and not self._store.check([key]):
                    raise GossipError(f"rank {sender} has failed: {self._store.get(f'failed {sender}').decode()}")
                if beats != (beats := self._store.add(f"beats {sender}", 0)):
                    heard_at = now
                if now > heard_at + SILENCE_MAX_S:
                    raise GossipError(f"rank {sender} has not answered for {SILENCE_MAX_S:g} s; see its output")
            time.sleep(min(MESSAGE_POLL_S[1], max(MESSAGE_POLL_S[0], (now - began_at) / 10)))

    def _arrive(self, call: str) -> str:
        self._calls[call] += 1
        key = f"{call} {self._steps} {self._calls[call]}"
        self._store.add(key, 1)
        return key

    def _wait_for_all(self, key: str, timeout_s: float) -> bool:
        deadline = time.perf_counter() + timeout_s
        while self._store.add(key, 0) < self._world_size:  # adding 0 reads the counter
            if time.perf_counter() > deadline:
                return False
            time.sleep(POLL_S)
        return True


def _beat(store: Any, rank: int, has_ended: threading.Event) -> None:
    with suppress(RuntimeError):  # the store has been closed
        while not has_ended.wait(HEARTBEAT_S):
            store.add(f"beats {rank}", 1)
