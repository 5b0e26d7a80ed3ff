"""The protocol's part of a checkpoint: what a node's components save, and restore after a restart."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from gossip.swarm.protocol.exchanging.batch_size import BatchSize
from gossip.swarm.protocol.exchanging.exchange import Exchanges
from gossip.swarm.protocol.interface.events import StepsDone
from gossip.swarm.protocol.members.membership import Membership
from gossip.swarm.protocol.newcomers.resuming import Resumed
from gossip.swarm.protocol.run_state.commands import Commands
from gossip.swarm.protocol.run_state.progress import RunProgress, saved_samples
from gossip.swarm.protocol.run_state.scores import Scores
from gossip.swarm.protocol.run_state.vouching import Vouching


@dataclass
class ResumeState:
    """Collects the state of all components for a checkpoint, and restores it before the node starts."""

    membership: Membership
    progress: RunProgress
    exchanges: Exchanges
    commands: Commands
    vouching: Vouching
    batching: BatchSize | None
    scores: Scores

    def state_dict(self) -> dict[str, Any]:
        """Return the state of all components as plain JSON."""
        batch = {} if self.batching is None else {"batch": self.batching.batch}
        return batch | {
            "incarnation": self.membership.incarnation,
            "progress": self.progress.state_dict(),
            "exchanges": self.exchanges.state_dict(),
            "commands": self.commands.state_dict(),
            "vouched": self.vouching.state_dict(),  # how much work each peer has contributed
            "scores": self.scores.state_dict(),
            "recipe_batch": self.membership.status.recipe_batch,
            "peak_rate": self.membership.status.peak_rate,
        }

    def restore(self, resumed: Resumed) -> StepsDone:
        """Restore all components. Return a trainer report with the step and sample counts from which to continue."""
        if state := resumed.protocol_state:
            self.progress.restore(state["progress"], resumed.samples)
            self.exchanges.restore(state["exchanges"])
            self.commands.restore(state["commands"])
            self.vouching.restore(state.get("vouched", []))  # checkpoints of earlier versions lack this key
            self.scores.restore(state.get("scores", {}))
            self.membership.set_status(recipe_batch=int(state.get("recipe_batch", 0)))
            self.membership.set_status(peak_rate=float(state.get("peak_rate", 0.0)))
            # Set this before the end of the run is checked. Otherwise a run that the owner extended would seem over.
            self.progress.samples_total = self.commands.samples or self.progress.samples_total
            if self.batching is not None:
                self.batching.batch = state.get("batch", self.batching.batch)
        self.membership.set_status(step=resumed.steps, samples=resumed.samples)
        return StepsDone(resumed.steps, resumed.samples, loss=0.0, step_s=0.0, longest_gap_s=0.0)


def model_samples(state: Mapping[str, Any], own_samples: int) -> float:
    """Return how far the weights of a saved state have come; 0 for an empty one. See `RunProgress.restore`."""
    return saved_samples(state["progress"], own_samples) if state else 0.0


def with_model_samples(state: dict[str, Any], samples: float) -> dict[str, Any]:
    """Return a saved state for other weights, which have come as far as `samples`."""
    progress = {name: value for name, value in state["progress"].items() if name != "without_own"}
    return state | {"progress": progress | {"samples": samples}}
