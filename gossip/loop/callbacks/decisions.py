"""Makes a trainer's early stopping, plateau schedulers and choice of the best model act alike on all members.

They get the metric pooled over all members' held-out samples. That is not enough, because members evaluate at different
times, and a fast one would run out of patience first. So what they decide becomes a vote, and the majority's decision
holds for all. A private member takes no part, since its votes would depend on its private data.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from gossip.loop.callbacks.best_scores import ScoreHistory
from gossip.loop.member import MEAN_WITHIN_S, LoopMember

REDUCTIONS_MAX = 100  # of the learning rate, however many the votes ask for


@contextmanager
def replaced(owner: Any, method: str, replacement: Callable[..., Any]) -> Iterator[None]:
    """Have `replacement` called in place of an object's method, with the method as its first argument."""
    original = getattr(owner, method)
    was_own = method in vars(owner)
    vars(owner)[method] = lambda *args, **kwargs: replacement(original, *args, **kwargs)
    try:
        yield
    finally:
        del vars(owner)[method]
        if was_own:
            vars(owner)[method] = original


class Decisions:
    """One trainer's hooks, until `close`. `samples` counts the validation data."""

    def __init__(self, swarm: LoopMember, samples: Callable[[], int]) -> None:
        self.swarm = swarm
        self.is_final = False  # whether metrics are of the final model
        self.hooks = ExitStack()
        self.plateaus: list[Plateau] = []
        self._samples = samples
        self._members_by_reader: dict[object, frozenset[bytes]] = {}
        self._histories: dict[object, ScoreHistory] = {}
        self.has_own_data = False  # set by the callback

    def close(self) -> None:
        self.hooks.close()
        self.plateaus = []

    @property
    def is_shared(self) -> bool:
        """Whether there are others to decide with. A trainer that is alone decides by itself."""
        return self.swarm.members > 1 and not self.swarm.is_private

    def pool(
        self,
        name: str,
        value: Any,
        reader: object = None,
        restart: Callable[[], object] = lambda: None,
        restate: Callable[[Callable[[float], float]], object] | None = None,
    ) -> float:
        """Return the pooled value of a metric.

        If it covers other members than when `reader` last asked, it cannot be compared with earlier values. A reader
        that only counts its patience forgets those in `restart`. One that keeps the best checkpoint must not. Its
        `restate` gets a function that converts each score that it remembers.
        """
        pooled = self.swarm.pool(name, value, self._samples(), MEAN_WITHIN_S if self.is_final else None)
        if not pooled.readings:
            return pooled.value
        history = self._histories.setdefault(reader, ScoreHistory())
        if restate is not None:
            history.add(pooled.readings, has_same_data=not self.has_own_data)
        if self._members_by_reader.setdefault(reader, pooled.members) != pooled.members:
            self._members_by_reader[reader] = pooled.members
            restart()
            if restate is not None:
                restate(history.restated)
        return pooled.value

    def comparable(self, reader: object, score: float) -> float | None:
        """Convert a score that `reader` remembers; see `ScoreHistory.comparable`."""
        return self._histories.get(reader, ScoreHistory()).comparable(score, has_same_data=not self.has_own_data)

    def vote_to_stop(self, wants_stop: bool) -> bool:
        """Vote on ending the run, and return whether the trainer should stop by itself, since it is alone."""
        is_shared = self.is_shared
        self.swarm.vote_to_end("early stopping" if wants_stop and is_shared else "")
        return wants_stop and not is_shared

    def replace(self, owner: Any, method: str, replacement: Callable[..., Any]) -> None:
        """Apply `replaced` until `close`, if the object has this method."""
        if hasattr(owner, method):
            self.hooks.enter_context(replaced(owner, method, replacement))

    def restart_schedulers(self) -> None:
        """Have the plateau schedulers forget their best values."""
        for plateau in self.plateaus:
            plateau.restart()

    def follow_votes(self) -> None:
        """Lower the learning rates if most members want that by now. Call it at regular steps, on all ranks."""
        for plateau in self.plateaus:
            plateau.follow_votes()


class Plateau:
    """Turns a scheduler's reductions of the rate into votes, and makes as many reductions as most members want.

    Args:
        swarm: The member.
        number: Tells a member's schedulers apart.
        reduce: Lowers the rate once.
        restart: Has the scheduler forget its best value.
        made: The reductions that a restored scheduler has made already.
    """

    def __init__(
        self, swarm: LoopMember, number: int, reduce: Callable[[], None], restart: Callable[[], None], made: int = 0
    ) -> None:
        self.swarm = swarm
        self.restart = restart
        self._name = f"plateau {number}"
        self._reduce = reduce
        self._made = made
        self._wanted: int | None = None  # no vote until the first evaluation, so that a newcomer just follows

    def on_evaluation(self) -> None:
        self._wanted = max(self._wanted or 0, self._made)

    def on_plateau(self) -> None:
        self._wanted = self._made + 1

    def follow_votes(self) -> None:
        if self.swarm.is_private:
            agreed = self._wanted or 0
        else:
            agreed = self.swarm.agree_on_count(self._name, self._wanted)
        while self._made < min(agreed, REDUCTIONS_MAX):
            self._made += 1
            self._reduce()
        self._wanted = None if self._wanted is None else max(self._wanted, self._made)
