"""What `swarm.range` and `swarm.batches` need of a swarm. `Swarm` provides it, and so does `Ranks` on every rank."""

from collections.abc import Callable, Sequence, Sized
from contextlib import AbstractContextManager
from types import TracebackType
from typing import Any, Protocol

from torch import Tensor

from gossip.torch.optim.optimizers import Optimizers
from gossip.torch.sampler import SwarmSampler
from gossip.torch.values.trained_values import TrainedValues


class LoopSwarm(Protocol):
    """A swarm as a plain loop sees it. loop/member.py describes the names that have no description here."""

    planned_steps: int  # the `steps` given to `join`, for which the loop's schedules were made; 0 if there were none
    trained_values: TrainedValues
    optimizer: Optimizers

    @property
    def unwatched_progress(self) -> float:
        """Like `progress`, but reading it does not count as a sign that the user's schedule follows the swarm."""

    @property
    def has_peers(self) -> bool:
        """Whether this member has joined with a ticket, or knows of other members."""

    @property
    def has_own_data(self) -> bool:
        """Whether no other member has this member's data, which are then not divided."""

    @property
    def exchanged_tensors(self) -> Sequence[Tensor]:
        """The tensors that the members average."""

    @property
    def peers_rate(self) -> float:
        """The learning rate that corresponds to the peers' current ones; 0 if it is unknown."""

    def publish_rate(self) -> None:
        """Tell the peers the current learning rate at once."""

    def restore_final_buffers(self) -> None:
        """Undo what steps after the end of the run have done to the buffers that are not averaged."""

    def stop_early(self) -> bool: ...

    def notify(self, line: str) -> None:
        """Show the user a line, on the first rank only."""

    @property
    def total_steps(self) -> int: ...
    @property
    def is_over(self) -> bool: ...
    @property
    def is_private(self) -> bool: ...
    @property
    def key(self) -> bytes: ...
    @property
    def keys(self) -> tuple[bytes, ...]: ...
    @property
    def digest(self) -> str | None: ...

    def sampler(self, data: Sized) -> SwarmSampler: ...
    def on_dataset(self, samples: int, *, is_shared: bool) -> None: ...
    def with_bulletin(self, action: Callable[[Any], Any], on_all_ranks: bool = True) -> Any: ...
    def on_batch_size(self, samples: int) -> None: ...
    def mean(self) -> AbstractContextManager[int]: ...
    def wait_for_end(self) -> None: ...
    def __exit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None: ...
