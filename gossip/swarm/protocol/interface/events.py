"""The *inputs* (events) that a node receives, and the *effects* (requests for I/O or computation) that it returns.

Inputs are passed to `Node.handle(input, now)`, and the engine executes the returned effects. If an effect has a result,
its docstring names the input that delivers the result. The protocol treats payload bodies as opaque bytes.

The *common model* is the average of the members' models.
"""

import math
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from gossip.swarm.protocol.interface.chunk_events import ChunkEffect, ChunkInput
from gossip.swarm.protocol.interface.mean_events import MeanEffect, MeanInput
from gossip.swarm.protocol.interface.messages import Header, Message, Score, Thanks
from gossip.swarm.protocol.interface.wire_events import (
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
    """All nodes that were launched together have a model, so the waiting nodes may start training."""


# -- Inputs: from the workers ---------------------------------------------------------------------

# Default fraction of the model that is exchanged per step. Used in estimates, and in simulations without a model.
DEFAULT_EXCHANGE_SHARE = 0.05
NON_IID_THRESHOLD = 0.5  # data are reported as non-IID if the estimated heterogeneity (0 to 1) is at least this value


class DataSize(NamedTuple):
    """The size of a trainer's training set, by which the swarm weights its steps."""

    samples: float = 0.0  # 0 if it is unknown, or must not be published
    is_shared: bool = False  # whether other members draw their samples from the same data set


UNKNOWN_SIZE = DataSize()


@dataclass(frozen=True, slots=True)
class StepsDone:
    """The trainer's report: another period of local steps is done, or training has stopped."""

    steps: int  # this node's steps so far, including those before a restart
    samples: int  # this node's samples so far, including those before a restart
    loss: float  # mean over the steps since the last report
    step_s: float  # median duration of these steps, including the work between them
    longest_gap_s: float  # longest time between two steps so far
    step_cpu_s: float = 0.0  # mean CPU time of a step, without the work between steps
    exchange_cpu_s: float = 0.0  # total CPU time that the worker threads have spent on exchanges
    distance: float = 0.0  # |peer - own| / |own|, recent average over the peers that made us offers
    # Three outputs of the averaging algorithm (see `gossip.rule.Controls`):
    share: float = DEFAULT_EXCHANGE_SHARE  # fraction of the model to offer per step
    heterogeneity: float = 0.0  # how non-IID the data are, from 0 to 1
    second_moments: float = 0.0  # fraction of the offers that should carry Adam's second moments
    # Keys of peers whose models are outliers (`mixing.outliers.Outliers`). We reject updates from `ignored` peers. A
    # `disputed` peer is our only peer, so no majority can decide which of the two models is wrong.
    ignored: tuple[bytes, ...] = ()
    disputed: tuple[bytes, ...] = ()
    has_jumped: bool = False  # a user's loop has just replaced its weights by unrelated ones (loop/sync/jumps.py)
    headroom: float = 1.0  # the multiple of `share` beyond which more exchanges would not help
    lost_s: float = 0.0  # total time that exchanges have taken from training, without syncs
    sync_s: float = 0.0  # the recent duration of one sync of a user's model with its copy
    data: DataSize = UNKNOWN_SIZE
    gain: float = 1.0  # the factor by which the swarm lets this member raise its learning rate (rule/gain.py)
    gain_bound: str = ""  # the name of the bound that has decided it
    signal_share: float | None = None  # of a gradient (rule/signal.py); None if it is not measured
    loop_batch: int = 0  # the samples in one step of a user's loop; 0 if unknown
    # `samples`, each weighted by what it is worth to the run, from 0 to 1; None if all count in full. Only the increase
    # between two reports of one process matters.
    work: float | None = None

    @property
    def is_non_iid(self) -> bool:
        return self.heterogeneity >= NON_IID_THRESHOLD


@dataclass(frozen=True, slots=True)
class OfferReady:
    """The offer of `exchange_id` is encoded. `body` is None if there was nothing to offer."""

    exchange_id: int
    body: bytes | None


@dataclass(frozen=True, slots=True)
class AnswerReady:
    """We have applied a peer's offer, moving halfway towards its model, and have encoded the answer to send back."""

    peer: bytes
    exchange_id: int
    body: bytes
    blocks: int  # number of blocks in the offer
    failed: int  # offered blocks that could not be averaged
    momentum_mixed: int = 0  # blocks whose momentum was averaged too
    offered: float = 1.0  # `blocks` as a share of the model


@dataclass(frozen=True, slots=True)
class Mixed:
    """The answer to our offer has been applied, so the exchange is complete."""

    exchange_id: int
    blocks: int  # number of blocks in the offer
    failed: int  # offered blocks that could not be averaged
    momentum_mixed: int = 0  # blocks whose momentum was averaged too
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
    """A fragment from `peer` has been checked and stored."""

    peer: bytes
    index: int


@dataclass(frozen=True, slots=True)
class DonorLoss:
    """The loss of a newcomer's model with and without the fragments of one donor. Losses need not be finite."""

    peer: bytes
    loss: float  # loss if this donor's copy is used for every fragment that two donors have sent
    # Loss if this donor's fragments are replaced by another donor's copies or, if there are no copies, by untrained
    # weights.
    loss_without: float


@dataclass(frozen=True, slots=True)
class DonorsCompared:
    """A newcomer's model was evaluated once with and once without the fragments of each donor."""

    losses: tuple[DonorLoss, ...]
    untrained: float  # loss of the untrained model
    uses_local_data: bool = False  # the losses are on this node's local data, whose classes may be new to the swarm
    accuracy: float = -1.0  # current accuracy on held-out samples of the common data; -1 if there are too few
    growth: float = 1.0  # the norm of the downloaded weights, as a multiple of the norm of this node's own weights


@dataclass(frozen=True, slots=True)
class Evaluated:
    """Accuracy and loss of our own model on held-out samples."""

    accuracy: float  # fraction, 0 to 1
    loss: float
    samples: int  # how many held-out samples were evaluated
    scores: tuple[Score, ...] = ()  # results per class, if only this node has these samples
    seconds: float = 0.0  # duration of the evaluation; 0 in a simulation
    common: tuple[float, float] | None = None  # accuracy and loss of the common model, in a run that may end early
    balanced: float | None = None  # the balanced accuracy, if the classes of these samples are imbalanced
    summary: bytes = b""  # after `Evaluate.is_final`: for calibrating the common model (models/calibration.py)


@dataclass(frozen=True, slots=True)
class AuditEvidenceReady:
    """The proof that we really train is encoded for an auditing peer. On failure, `body` is None and `why` is set."""

    peer: bytes
    number: int  # identifies the audit
    body: bytes | None
    why: str = ""  # the error code: OWN_DATA, OWN_LOOP, DATA_ARRIVES, TOO_LARGE or NO_STEPS


@dataclass(frozen=True, slots=True)
class TrainingFailed:
    """The loss is no longer finite, so the node must stop sending its parameters."""

    step: int
    loss: float
    where: str = ""  # description of the first layer with non-finite values, if known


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
    copy_s: float  # how long training was blocked while the state was copied
    seconds: float  # how long writing took


@dataclass(frozen=True, slots=True)
class CheckpointFailed:
    """A checkpoint could not be written. The previous checkpoint is intact."""

    kind: str  # the error code, such as ENOSPC
    why: str  # the error message


Input = (
    LinkUp | LinkDown | LinkRefused | AddressTried | AddressChanged | MessageReceived | PayloadReceived | Tick
    | StopRequested | AllAreReady | StepsDone | OfferReady | AnswerReady | Mixed | PayloadUnreadable | FragmentReady
    | FragmentLoaded | DonorsCompared | Evaluated | TrainingFailed | Traffic | CheckpointSaved | CheckpointFailed
    | AuditEvidenceReady | ChunkInput | MeanInput
)  # fmt: skip


# -- Effects: on the network ----------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Send:
    """Send one control message; silently dropped if there is no link."""

    peer: bytes
    message: Message


@dataclass(frozen=True, slots=True)
class Vouch:
    """Sign this node's record of how much work its partners have done (`thanks`), and send it to `peer`."""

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
    """Start training, with a learning rate warm-up of `ramp_steps`. Only a downloaded model needs the warm-up."""

    ramp_steps: int


@dataclass(frozen=True, slots=True)
class StopTraining:
    """Stop training, but keep answering offers."""


@dataclass(frozen=True, slots=True)
class SetProgress:
    """Set the progress of the run, 0 to 1, which determines the learning rate."""

    progress: float
    per_step: float = 0.0  # how much to add after each local step, until the next SetProgress


@dataclass(frozen=True, slots=True)
class SetLearningRate:
    """Set the peak of the learning rate schedule, because the swarm's owner has sent a command to change it."""

    peak: float


@dataclass(frozen=True, slots=True)
class SetRateScale:
    """Tell the trainer about the other members, for its factor on the learning rate (exchanging/rate_scale.py)."""

    members: int = 1  # those that are training, this one included
    is_applied: bool = False  # whether the swarm scales its learning rate with their number
    weight: float = 1.0  # for this member's share of the data
    top_weight: float = 1.0  # the largest weight of any member
    speed: float = 1.0  # this member's samples per second, divided by the members' mean
    counts_worth: bool = False  # whether the run advances by what a step is worth, and not by a whole step
    batch_share: float = 1.0  # this member's batch size, divided by the recipe's; at most 1
    recipe_steps: float = math.inf  # the run's length, in steps of one machine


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
    """A peer's position in the cyclic order in which each block is offered to partners (exchanging/partners.py)."""

    cycle: tuple[bytes, ...]  # the partners' keys
    peer_index: int  # the peer's index in `cycle`
    is_first: bool  # our key is lower than the peer's


@dataclass(frozen=True, slots=True)
class PickBlocks:
    """Choose and encode the blocks that changed most since they were last averaged. Answered by OfferReady."""

    exchange_id: int
    fraction: float  # share of the model
    skip_in_flight: bool  # leave out blocks whose answer is still awaited
    with_momentum: bool = False  # send the momentum of these blocks too, and ask for the peer's
    bits: int = 4  # bits per parameter
    with_projections: bool = False  # add low-rank projections of the model, if the averaging algorithm uses them
    projects_momentum: bool = False  # the projections may include the momentum
    peer: bytes = b"?"  # who will get the offer
    budget: float = math.inf  # bits per parameter and step that the bandwidth allows; see `gossip.rule.State`
    turn: Turn | None = None
    with_square_means: bool = False  # send the means of Adam's second moments, even without `with_momentum`
    is_compact: bool = False  # use the encoding that takes fewer bytes but more CPU time
    by_age: bool = False  # choose a streamed model's blocks without measuring their drift


@dataclass(frozen=True, slots=True)
class Respond:
    """Move our model halfway towards the blocks of a peer's offer. Answered by AnswerReady or PayloadUnreadable."""

    peer: bytes
    header: Header
    body: bytes
    crossing: tuple[int, ...] = ()  # ids of our own open offers to this peer, whose blocks must not be changed
    with_momentum: bool = True  # also average the momentum, if the offer includes it


@dataclass(frozen=True, slots=True)
class Apply:
    """Apply a peer's answer to the blocks that we offered. Answered by Mixed or PayloadUnreadable."""

    peer: bytes
    header: Header
    body: bytes


@dataclass(frozen=True, slots=True)
class GiveUp:
    """Release the blocks of a timed-out exchange, but remember the offer, since its answer may still arrive."""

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
    start: bytes = b""  # digest of the newcomer's initial weights, if it accepts a difference from these weights


@dataclass(frozen=True, slots=True)
class LoadFragment:
    """Check a donor's fragment, and keep it. Answered by FragmentLoaded or PayloadUnreadable."""

    peer: bytes
    header: Header
    body: bytes
    keep: bool = False  # store the fragment beside another donor's copy of it, to compare the two copies


@dataclass(frozen=True, slots=True)
class CompareDonors:
    """Evaluate the model with and without each donor's fragments. Answered by DonorsCompared.

    Fragments from peers that are not in `donors` are discarded.
    """

    donors: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class BeginModelDownload:
    """Prepare for a download of the swarm's model, and discard the fragments of any earlier download."""


@dataclass(frozen=True, slots=True)
class AcceptFragments:
    """Replace our model with the downloaded model, which is complete and has passed the checks."""


@dataclass(frozen=True, slots=True)
class DropFragments:
    """Keep our model and discard the downloaded model, which is incomplete or has failed the checks."""


@dataclass(frozen=True, slots=True)
class RevertToCommon:
    """Reset each block of our model to its values after its last exchange."""


@dataclass(frozen=True, slots=True)
class Evaluate:
    """Evaluate our model on all held-out samples if `full`, else on a subset. Answered by Evaluated."""

    full: bool
    is_final: bool = False  # the model is the common one, which members with their own samples calibrate together


@dataclass(frozen=True, slots=True)
class AddSharedSamples:
    """Add samples shared by another member to the training data.

    `parcel` holds the serialised images, followed by their labels.
    """

    parcel: bytes


@dataclass(frozen=True, slots=True)
class SetSwarmClasses:
    """Tell the trainer how common each class is among the members' own held-out samples. The keys are labels."""

    samples: dict[int, int]  # summed over the members
    shares: dict[int, float]  # the shares in the pooled samples, in which a member's claimed size is bounded
    members: float  # the size of the pooled samples, as a multiple of this member's
    effective_samples: float  # the size of one random sample whose shares would be as precise as `shares`


@dataclass(frozen=True, slots=True)
class TakeSnapshot:
    """Copy our model, so that RetainClasses can use a model from before a class lost its last member.

    This effect also confirms that the previous copy is such a model: when that copy was taken, every class still had a
    member with samples of it.
    """


@dataclass(frozen=True, slots=True)
class RetainClasses:
    """Keep the model from forgetting these classes, of which no remaining member has samples.

    An empty tuple turns this protection off.
    """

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
        """Create a warning for the user. `saw` is the observation, and `means` is its consequence."""
        return cls("finding", {"kind": kind, "saw": saw, "means": means, "try": advice})


@dataclass(frozen=True, slots=True)
class Finish:
    """The node has left the swarm: save, close, exit."""

    reason: str


Effect = (
    Dial | TryAddress | HangUp | ShutOut | Send | SendPayload | Vouch | StartTraining | StopTraining | SetProgress
    | SetLearningRate | SetRateScale | SetPeriod | SetBatch | PickBlocks | Respond | Apply | GiveUp | Forget
    | ReadFragment | LoadFragment | CompareDonors | BeginModelDownload | AcceptFragments | DropFragments | Evaluate
    | AddSharedSamples | TakeSnapshot | RetainClasses | SetSwarmClasses
    | SaveCheckpoint | PrepareAuditEvidence | MeasureTraffic | Emit | Finish | ChunkEffect | RevertToCommon | Punch
    | MeanEffect
)  # fmt: skip
