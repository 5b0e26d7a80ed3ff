"""Every input and every effect of a node.

Inputs come in through `Node.handle(input, now)`. Effects go out, and the engine executes them. Where an effect is
answered, its docstring names the input that answers it. Payload bodies (`bytes`) pass through the protocol unread.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import Any

from gossip.protocol.interface.chunk_events import ChunkEffect, ChunkInput
from gossip.protocol.interface.messages import Header, Message, Score, Thanks
from gossip.protocol.interface.wire_events import (
    AddressChanged,
    AddressTried,
    Dial,
    HangUp,
    LinkDown,
    LinkRefused,
    LinkUp,
    Punch,
    ShutOut,
    TryAddress,
)

# -- Inputs: from the network, the clock and the user ---------------------------------------------


@dataclass(frozen=True, slots=True)
class MessageReceived:
    """A control message from an admitted peer, parsed and within its limits."""

    peer: bytes
    message: Message


@dataclass(frozen=True, slots=True)
class PayloadReceived:
    """A payload from an admitted peer: its header is parsed, its body still encoded."""

    peer: bytes
    header: Header
    body: bytes


@dataclass(frozen=True, slots=True)
class Tick:
    """Time has passed: a deadline of the node may be due."""


@dataclass(frozen=True, slots=True)
class StopRequested:
    """The user wants this node to leave, now."""

    reason: str


@dataclass(frozen=True, slots=True)
class AllAreReady:
    """All nodes that were started together hold a model: those that wait for the others may begin to train."""


# -- Inputs: from the workers ---------------------------------------------------------------------

# Default fraction of the model that is exchanged per step. Used in estimates, and in simulations without a model.
DEFAULT_EXCHANGE_SHARE = 0.05
NON_IID_FROM = 0.5  # the heterogeneity from which data are reported as non-IID


@dataclass(frozen=True, slots=True)
class StepsDone:
    """The trainer's report: another period of local steps is done, or training has stopped."""

    steps: int  # this node's steps so far, including those before a restart
    samples: int  # this node's samples so far, including those before a restart
    loss: float  # mean over the steps since the last report
    step_s: float  # median duration of these steps, with the work between them
    longest_gap_s: float  # longest time between two steps so far
    step_cpu_s: float = 0.0  # mean CPU time of a step, without the work between steps
    exchange_cpu_s: float = 0.0  # total CPU time that the worker threads have spent on exchanges
    distance: float = 0.0  # |peer - own| / |own|, recent average over the peers that made us offers
    # Requests of the update rule; see `gossip.rule.Controls`.
    share: float = DEFAULT_EXCHANGE_SHARE
    heterogeneity: float = 0.0
    second_moments: float = 0.0
    # Keys of peers whose models are outliers; see `mixing.outliers.Outliers`.
    ignored: tuple[bytes, ...] = ()
    disputed: tuple[bytes, ...] = ()

    @property
    def is_non_iid(self) -> bool:
        return self.heterogeneity >= NON_IID_FROM


@dataclass(frozen=True, slots=True)
class OfferReady:
    """The offer of `exchange_id` is encoded. `body` is None if there was nothing to offer."""

    exchange_id: int
    body: bytes | None


@dataclass(frozen=True, slots=True)
class AnswerReady:
    """Our model has moved halfway towards the peer's; the answer that moves the peer by the other half is encoded."""

    peer: bytes
    exchange_id: int
    body: bytes
    blocks: int  # number of blocks in the offer
    failed: int  # offered blocks that could not be averaged
    momentum_mixed: int = 0  # blocks whose momentum was averaged too
    share: float = 0.0  # fraction of the model that was averaged; 0 if the update was not applied in full
    distance: float = 0.0  # |peer - own| / |own| before the exchange, over the averaged blocks
    offered: float = 1.0  # `blocks` as a share of the model


@dataclass(frozen=True, slots=True)
class Mixed:
    """The answer to an offer of ours is applied: the exchange is complete."""

    exchange_id: int
    blocks: int  # number of blocks in the offer
    failed: int  # offered blocks that could not be averaged
    momentum_mixed: int = 0  # blocks whose momentum was averaged too
    distance: float = 0.0  # |peer - own| / |own| before the exchange, over the averaged blocks
    offered: float = 1.0  # `blocks` as a share of the model


@dataclass(frozen=True, slots=True)
class PayloadUnreadable:
    """A payload could not be decoded: `code` and `reason` say why."""

    peer: bytes
    header: Header
    code: str
    reason: str


@dataclass(frozen=True, slots=True)
class FragmentReady:
    """A fragment of our model is encoded for a newcomer. `body` is None if our model holds invalid numbers."""

    peer: bytes
    index: int
    body: bytes | None


@dataclass(frozen=True, slots=True)
class FragmentLoaded:
    """A fragment of `peer`'s model is now part of ours."""

    peer: bytes
    index: int


@dataclass(frozen=True, slots=True)
class DonorLoss:
    """The loss of a newcomer's model with and without the fragments of one donor. Losses need not be finite."""

    peer: bytes
    loss: float  # with this donor's copy of every fragment that two donors gave
    loss_without: float  # with another donor's fragments instead; where there are none, with the untrained model's


@dataclass(frozen=True, slots=True)
class DonorsCompared:
    """A newcomer's model was evaluated once with and once without the fragments of each donor."""

    losses: tuple[DonorLoss, ...]
    untrained: float  # loss of the untrained model
    uses_local_data: bool = False  # the losses are on this node's local data, whose classes may be new to the swarm
    accuracy: float = -1.0  # current accuracy on held-out samples of the common data; -1 if there are too few


@dataclass(frozen=True, slots=True)
class Evaluated:
    """Accuracy and loss of our own model on held-out samples."""

    accuracy: float  # fraction, 0 to 1
    loss: float
    samples: int  # how many held-out samples were evaluated
    scores: tuple[Score, ...] = ()  # results per class, if only this node has these samples
    seconds: float = 0.0  # duration of the evaluation; 0 in a simulation
    common: tuple[float, float] | None = None  # accuracy and loss of the common model, in a run that may end early
    balanced: float | None = None  # the balanced accuracy, where the classes of these samples are skewed


@dataclass(frozen=True, slots=True)
class AuditEvidenceReady:
    """The evidence of our training is encoded for an auditor. If there is none, `body` is None and `why` is set."""

    peer: bytes
    number: int
    body: bytes | None
    why: str = ""  # OWN_DATA, OWN_LOOP, DATA_ARRIVES, TOO_LARGE or NO_STEPS


@dataclass(frozen=True, slots=True)
class TrainingFailed:
    """The loss is no longer finite: from now on nothing of our model may be sent."""

    step: int
    loss: float
    where: str = ""  # the first layer that failed, in words, if the model can tell


@dataclass(frozen=True, slots=True)
class Traffic:
    """Bytes sent and received so far, of every kind."""

    bytes_sent: int
    bytes_received: int


@dataclass(frozen=True, slots=True)
class CheckpointSaved:
    """A checkpoint is completely written."""

    step: int
    bytes: int
    copy_s: float  # how long training stood still for the copy
    seconds: float  # how long writing took


@dataclass(frozen=True, slots=True)
class CheckpointFailed:
    """A checkpoint could not be written; the one before is still there."""

    kind: str  # such as ENOSPC
    why: str


Input = (
    LinkUp | LinkDown | LinkRefused | AddressTried | AddressChanged | MessageReceived | PayloadReceived | Tick
    | StopRequested | AllAreReady | StepsDone | OfferReady | AnswerReady | Mixed | PayloadUnreadable | FragmentReady
    | FragmentLoaded | DonorsCompared | Evaluated | TrainingFailed | Traffic | CheckpointSaved | CheckpointFailed
    | AuditEvidenceReady | ChunkInput
)  # fmt: skip


# -- Effects: on the network ----------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Send:
    """Send one control message; silently dropped if there is no link."""

    peer: bytes
    message: Message


@dataclass(frozen=True, slots=True)
class Vouch:
    """Sign this node's statement of its partners' contributions, and send it to `peer`."""

    peer: bytes
    thanks: Thanks


@dataclass(frozen=True, slots=True)
class SendPayload:
    """Send one payload; silently dropped if there is no link, or if the link's queue is full."""

    peer: bytes
    header: Header
    body: bytes


# -- Effects: on the trainer ----------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class StartTraining:
    """Begin to train. The learning rate ramps up over `ramp_steps`: 0 unless the model was received from others."""

    ramp_steps: int


@dataclass(frozen=True, slots=True)
class StopTraining:
    """Stop training; go on serving exchanges."""


@dataclass(frozen=True, slots=True)
class SetProgress:
    """Set the progress of the run, 0 to 1, which determines the learning rate."""

    progress: float
    per_step: float = 0.0  # how much to add after each local step, until the next SetProgress


@dataclass(frozen=True, slots=True)
class SetLearningRate:
    """Set the peak of the learning rate schedule, by the owner's command."""

    peak: float


@dataclass(frozen=True, slots=True)
class SetRateScale:
    """Set the factor on the learning rate that the swarm's size and mixing allow, 1 or more."""

    factor: float


@dataclass(frozen=True, slots=True)
class SetPeriod:
    """Send a StepsDone every `every_steps` steps."""

    every_steps: int


@dataclass(frozen=True, slots=True)
class SetBatch:
    """Set the batch size from the next step on; the learning rate is scaled with it."""

    batch: int


@dataclass(frozen=True, slots=True)
class Turn:
    """A peer's place in the cycle of a node's partners (exchanging/partners.py)."""

    cycle: tuple[bytes, ...]  # the partners' keys
    place: int  # the peer's index in `cycle`
    is_first: bool  # our key is lower than the peer's


@dataclass(frozen=True, slots=True)
class PickBlocks:
    """Choose and encode the blocks that changed most since they were last averaged. Answered by OfferReady."""

    exchange_id: int
    fraction: float  # share of the model
    skip_in_flight: bool  # leave out blocks whose answer is still awaited
    with_momentum: bool = False  # send the momentum of these blocks too, and ask for the peer's
    bits: int = 4  # per parameter
    with_projections: bool = False  # add the low-rank part, if the rule has one
    projects_momentum: bool = False  # the low-rank part may include the momentum
    peer: bytes = b"?"  # who will get the offer
    budget: float = math.inf  # see `gossip.rule.State`
    turn: Turn | None = None
    with_square_means: bool = False  # send the means of Adam's second moments, which the peer supports
    is_compact: bool = False  # in the codec's form that takes fewer bytes and more CPU time


@dataclass(frozen=True, slots=True)
class Respond:
    """Move our model halfway towards the blocks of a peer's offer. Answered by AnswerReady or PayloadUnreadable."""

    peer: bytes
    header: Header
    body: bytes
    crossing: tuple[int, ...] = ()  # our own offers that crossed this one: their blocks are not changed
    with_momentum: bool = True  # also average the momentum, if the offer includes it


@dataclass(frozen=True, slots=True)
class Apply:
    """Apply a peer's answer to the blocks that we offered. Answered by Mixed or PayloadUnreadable."""

    peer: bytes
    header: Header
    body: bytes


@dataclass(frozen=True, slots=True)
class GiveUp:
    """Free the blocks of an exchange that was given up, but remember the offer: its answer may still come."""

    exchange_id: int


@dataclass(frozen=True, slots=True)
class Forget:
    """Forget the offer of this exchange: no answer will be applied."""

    exchange_id: int


@dataclass(frozen=True, slots=True)
class ReadFragment:
    """Encode a fragment of our model and its momentum for a newcomer. Answered by FragmentReady."""

    peer: bytes
    index: int
    start: bytes = b""  # see `FragmentRequest.start`
    purpose: int = 0  # a `Purpose`


@dataclass(frozen=True, slots=True)
class LoadFragment:
    """Check a donor's fragment, and keep it. Answered by FragmentLoaded or PayloadUnreadable."""

    peer: bytes
    header: Header
    body: bytes
    keep: bool = False  # keep it beside another donor's copy of the same fragment, to compare them


@dataclass(frozen=True, slots=True)
class CompareDonors:
    """Evaluate the model with and without each donor's fragments; drop those of others. Answered by DonorsCompared."""

    donors: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class TakeFragments:
    """A download of the swarm's model begins: forget the fragments of any earlier one."""


@dataclass(frozen=True, slots=True)
class AcceptFragments:
    """Replace our own model by the swarm's, which is complete and trusted."""


@dataclass(frozen=True, slots=True)
class DropFragments:
    """Keep our own model: the swarm's is not complete, or not trusted."""


@dataclass(frozen=True, slots=True)
class RevertToCommon:
    """Set each block of our model back to what it was after its last exchange."""


@dataclass(frozen=True, slots=True)
class Evaluate:
    """Evaluate our model on all held-out samples if `full`, else on a subset. Answered by Evaluated."""

    full: bool


@dataclass(frozen=True, slots=True)
class TakeShared:
    """Add samples shared by another member to the training data.

    `parcel` holds images, then labels, as a chunk does.
    """

    parcel: bytes


@dataclass(frozen=True, slots=True)
class TakeSnapshot:
    """Copy our model as a reference for RetainClasses. Also confirms that no class was absent at the previous copy."""


@dataclass(frozen=True, slots=True)
class RetainClasses:
    """Keep the model from forgetting these classes, whose members have left. An empty tuple ends the retention."""

    labels: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class PrepareAuditEvidence:
    """Encode evidence of our training for the auditor `peer`. Answered by AuditEvidenceReady."""

    peer: bytes
    number: int  # identifies the audit


@dataclass(frozen=True, slots=True)
class SaveCheckpoint:
    """Write a checkpoint of the trainer and the protocol's state. Answered by CheckpointSaved or CheckpointFailed."""

    protocol_state: dict[str, Any]  # the protocol's state; see resume_state.py


# -- Effects: on everything else ------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class MeasureTraffic:
    """Count the bytes sent and received so far. Answered by Traffic."""


@dataclass(frozen=True, slots=True)
class Emit:
    """Write a named event to events.jsonl."""

    name: str
    fields: dict[str, Any] = field(default_factory=dict)

    @classmethod
    def finding(cls, kind: str, saw: str, means: str, advice: str) -> Emit:
        """Create an event that the user should act on, from an observation, its interpretation and advice."""
        return cls("finding", {"kind": kind, "saw": saw, "means": means, "try": advice})


@dataclass(frozen=True, slots=True)
class Finish:
    """The node has left the swarm: save, close, exit."""

    reason: str


Effect = (
    Dial | TryAddress | HangUp | ShutOut | Send | SendPayload | Vouch | StartTraining | StopTraining | SetProgress
    | SetLearningRate | SetRateScale | SetPeriod | SetBatch | PickBlocks | Respond | Apply | GiveUp | Forget
    | ReadFragment | LoadFragment | CompareDonors | TakeFragments | AcceptFragments | DropFragments | Evaluate
    | TakeShared | TakeSnapshot | RetainClasses
    | SaveCheckpoint | PrepareAuditEvidence | MeasureTraffic | Emit | Finish | ChunkEffect | RevertToCommon | Punch
)  # fmt: skip
