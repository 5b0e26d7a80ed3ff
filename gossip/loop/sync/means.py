"""A loop's side of the means that its node computes (protocol/ending/): waiting for one, and loading it.

Slow operations are generators that yield the seconds to wait, so the simulator can run them in virtual time.
"""

import time
from collections.abc import Callable, Generator, Iterator
from contextlib import closing, contextmanager
from typing import Any, NamedTuple, Protocol

from gossip.loop.sync.downloads import Progress
from gossip.loop.sync.steps import LoopSteps
from gossip.swarm.engine import Engine
from gossip.swarm.protocol.ending.ending import Outcome
from gossip.swarm.transfer.mean import Means

POLL_S = 0.02

# A slow operation that yields durations to wait, in seconds.
type Waits[Result] = Generator[float, None, Result]


class MeanCounts(NamedTuple):
    """The number of models that were averaged, and the number that were left out as outliers."""

    models: int
    left_out: int = 0


class NodeHandle(Protocol):
    """A loop's node, live or simulated."""

    @property
    def notify(self) -> Callable[[str], object]:
        """Shows a line to the user."""

    @property
    def has_left(self) -> bool: ...

    @property
    def outcome(self) -> Outcome | None:
        """Which model the member ends with; None until that is decided."""

    def call(self, function: Callable[[Engine], Any]) -> Any:
        """Run `function` on the node's thread and return its result, or None if the node does not respond."""


def wait_for[Result](waits: Waits[Result]) -> Result:
    """Run a generator of waits to its end, sleeping for each duration that it yields, and return its result."""
    with closing(waits):
        while True:
            try:
                time.sleep(next(waits))
            except StopIteration as stop:
                result: Result = stop.value
                return result


@contextmanager
def holding_current_mean(means: Means, sync: LoopSteps, node: NodeHandle, within_s: float) -> Iterator[MeanCounts]:
    """Temporarily load the mean of the neighbours' models and ours, on the user's thread. See `LoopMember.mean`."""

    def begin(engine: Engine) -> Any:
        ending = engine.node.ending
        engine.act(lambda now: ending.begin_current_mean(means.blocks, within_s, now))
        return ending.current_mean

    # The node reads our model from the backup meanwhile, and so do peers that download it.
    with sync.whole.set_aside():
        try:
            mean = node.call(begin)
            while mean is not None and mean.has_peers and not (mean.models or node.has_left):
                time.sleep(POLL_S)
            if mean is None or not mean.models or not means.jobs[mean.job].is_plausible:
                counts = MeanCounts(1, 0 if mean is None else mean.ignored)
            else:
                sync.whole.write(means.jobs[mean.job].fragments())
                counts = MeanCounts(mean.models, mean.ignored + len(mean.outliers))
        finally:
            node.call(lambda engine: engine.act(lambda now: engine.node.ending.end_current_mean()))
        yield counts


def final_outcome(sync: LoopSteps, node: NodeHandle) -> Waits[Outcome | None]:
    """Wait until the node has decided on the final model. Return None if it has left without one.

    A streamed model must stay as it is, and `sync.whole.serving_fixed_values` be in force, until the node has left.
    """
    node.call(lambda engine: engine.act(lambda now: engine.node.ending.on_model_still()))
    progress = Progress(node.notify, float("inf"), sync.clock)
    while node.outcome is None and not node.has_left:
        progress.should_continue(0, "final averaging: waiting for the other members' models")
        yield POLL_S
    return node.outcome


def leave(node: NodeHandle) -> Waits[None]:
    """Let the node leave the swarm once no neighbour needs the final mean from it, and wait for that."""
    node.call(lambda engine: engine.act(lambda now: engine.node.ending.release()))
    while not node.has_left:
        yield POLL_S
