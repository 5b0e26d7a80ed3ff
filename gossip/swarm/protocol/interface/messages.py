"""The messages that nodes send each other, and their size limits.

A message validates its fields when it is constructed, both at the sender and at the receiver. An invalid message can
therefore neither be sent nor be processed. net/wire.py explains how to add a field or a kind of message.

Terms used here:

- A *control message* is one of the dataclasses in `Message`. A *payload* is a `Header` followed by a binary body.
- A *probe* is a liveness check over a link.
- An *incarnation* is a version number that a member raises when it restarts or refutes a report of its failure.
"""

import enum
import math
import string
import unicodedata
from dataclasses import dataclass, field
from typing import ClassVar

VERSION = 8
KEY_BYTES = 32
ADDRESS_CHARS_MAX = 128  # maximum length of a node's addresses, in messages and everywhere else
SIGNATURE_BYTES = 64
UPDATES_MAX = 8  # maximum number of member records attached to a probe; each has about 100 bytes
# Maximum number of records in a Members reply. At up to 287 bytes each, they fill 64,294 of the 65,536 bytes of a
# control message.
MEMBERS_MAX = 224
SCORES_MAX = 12  # maximum number of per-class scores in a status; each has up to 17 bytes
METRICS_MAX = 6  # maximum number of metrics in a status, which then has no scores; each has up to 21 bytes
MEMBERS_WITH_SCORES_MAX = 130  # replaces MEMBERS_MAX if statuses hold scores, since a record then has up to 493 bytes
MEMBERS_WITH_DATA_MAX = 64  # likewise if they describe a loop's data, with up to 1,000 bytes
COUNT_MAX = 2**62
COOLDOWN_UNITS = 60_000  # resolution of `Status.cooldown_from`: 1/60,000 of the run, so that it fits in 3 bytes
CONTROL_BYTES_MAX = 65_536
HEADER_BYTES_MAX = 256
BODY_BYTES_MAX = 1 << 20
# Length of a link's send queue. libzmq counts messages instead of bytes, so a link buffers at most this many bodies.
# When the queue is full, `send` returns False. A streamed model sends all of a step's messages in one burst.
SEND_QUEUE_MESSAGES_MAX = 64
CHUNKS_MAX = 100_000  # maximum number of chunks in a data set
# Size limits of the fields of `Status` that describe a user's model.
UNFROZEN_BYTES_MAX = 64
FROZEN_SKETCH_BYTES_MAX = 17
SUMMARY_BYTES_MAX = 512
BUFFER_SKETCH_BYTES_MAX = 96
# The fragment indices after a fingerprint's request a list of attachments, and its pieces (loop/sync/attachments.py).
ATTACHMENT_PIECES_MAX = 1024
SCALES_BYTES_MAX = 16
STREAMS_BYTES_MAX = 384
HELD_OUT_BYTES_MAX = 98
SHORT_KEY_BYTES = 4  # length of the key prefix that identifies an ignored member
IGNORED_MAX = 6  # maximum number of ignored members that a status lists
PIECE_BYTES = 1 << 15  # size of a piece. Sending one piece delays an exchange by 26 ms at 10 Mbit/s
SHARED_BYTES_MAX = 16 << 20  # maximum size of a *parcel*, the serialised samples that one member shares
SHARING_MEMBERS_MAX = 224  # maximum number of members that share samples
DIGEST_BYTES = 16
START_DIGEST_BYTES = 8  # size of the digest in `FragmentRequest.start`
OFFER_TAG_BYTES = 4  # with this size, `start` names another model that a loop offers (loop/election.py)
MEAN_DIGEST_BYTES = 8  # size of the digest that identifies a final model
OWNERS_MAX = 8  # the most members among which the slices of a mean are divided
FULL_BITS = 25  # with this many bits for each value, a slice can be decoded without a similar model
# Maximum number of contributors in a Thanks message. At up to 226 bytes each, they fill 50,624 of the 65,536 bytes of a
# control message.
CONTRIBUTORS_MAX = 224
NAME_CHARS_MAX = 40  # maximum length of a user's display name
VERSION_CHARS_MAX = 16  # maximum length of a package version, such as 0.4.0
# The names of the update rule (averaging algorithm) and the codec that greetings leave out.
DEFAULT_RULE = "gossip"
DEFAULT_CODEC = "lattice"
# Maximum length of the name of a rule or codec. The whole greeting, with both names, must fit into a ZeroMQ routing id.
RULE_NAME_CHARS_MAX = 24
RULE_NAME_FORM = f"1 to {RULE_NAME_CHARS_MAX} letters, digits and '._+-'"
GREETINGS_MAX = 224  # maximum number of entries in a Greetings message; each has up to 214 bytes
NEIGHBOURS_MAX = 32  # maximum length of each list in a Neighbours message
MANIFEST = 2**32 - 1  # reserved chunk index that requests the data set's manifest


def fingerprint_index(fragments: int) -> int:
    """Return the reserved fragment index that requests a model's fingerprint (loop/model/fingerprint.py)."""
    return max(fragments, 2**16 - 1)


class State(enum.IntEnum):
    """A member's liveness, as seen by other nodes. If two reports have the same incarnation, the higher value wins."""

    ALIVE = 0
    SUSPECT = 1
    DEAD = 2
    LEFT = 3


class Limit(enum.IntEnum):
    """What keeps a member from exchanging more (exchanging/controller.py)."""

    UNKNOWN = 0
    RULE = 1  # more would not help
    CPU = 2
    ROUND_TRIP = 3
    LINK = 4
    CAP = 5
    EXPERIMENT = 6  # the experiment fixes the interval or the size
    MESSAGE_SIZE = 7  # every step has an offer of the largest size

    @classmethod
    def name_of(cls, number: int) -> str | None:
        """Return a limit's name in lower case; None for UNKNOWN, and for the limits of later versions."""
        return cls(number).name.lower() if 0 < number < len(cls) else None


class Phase(enum.IntEnum):
    """The stage of a member's life cycle."""

    JOINING = 0  # has not downloaded the swarm's model yet, so it can neither exchange nor serve newcomers
    TRAINING = 1
    SETTLING = 2  # final averaging: the run is over, and the node no longer trains
    DONE = 3
    PAUSED = 4  # has a model and answers offers, but does not train, for example because the owner has paused the run


class MeanStage(enum.IntEnum):
    """How far a member is with the final mean (ending/final_mean.py)."""

    WAITING = 0  # its model cannot be read yet
    WORKING = 1
    COMPLETE = 2  # it has the whole mean, but would still give way to a better plan's
    SETTLED = 3  # it has decided on its final model


# Precisions, in bits per parameter, that compact offers support. A compact offer transmits one bit less per parameter
# than its precision.
COMPACT_BITS = (4, 5)


@dataclass(frozen=True, slots=True)
class Greeting:
    """A node's description of itself, sent when a link opens. It is not verified."""

    version: str = ""  # version of the gossip package
    name: str = ""  # display name chosen by the user
    rule: str = DEFAULT_RULE  # the name of its update rule; "" for a client, which does not train
    codec: str = DEFAULT_CODEC

    def __post_init__(self) -> None:
        _require((not self.rule or is_rule_name(self.rule)) and is_rule_name(self.codec), "invalid rule or codec name")
        _require_version_and_name(self.version, self.name)


Score = tuple[int, int, int]
"""One member's evaluation result for one class: (class label, correct predictions, held-out samples)."""

Metric = tuple[int, float, int, bool]
"""(checksum of a metric's name, value, held-out samples, whether the value is that of the final model)."""

_STATES = frozenset(State)
_PHASES = frozenset(Phase)
_VERSION_CHARS = frozenset(string.ascii_letters + string.digits + ".+-")


@dataclass(frozen=True, slots=True)
class Status:
    """A member's report about itself. A higher `sequence` marks a newer report. Counts are totals for the run."""

    sequence: int = 0
    phase: int = Phase.JOINING
    step: int = 0
    samples: int = 0
    samples_per_s: float = 0.0
    loss: float = 0.0
    accuracy: float = -1.0  # fraction on held-out samples; -1 before the first evaluation
    links: int = 0
    bytes_sent: int = 0
    bytes_received: int = 0
    swarm_samples: int = 0  # how far this member's model has come, in the recipe's samples (model_progress.py)
    run_s: float = 0.0  # this member's estimate of the elapsed run time
    wants_end: bool = False  # a stopping criterion holds for this member
    members: int = 0  # number of live members that this member knows of, including itself
    command: int = 0  # sequence number of the latest command of the owner that this member knows
    speed: int = 0  # log2 of its samples per second if members divide the data by speed (readers.py); otherwise 0
    scores: tuple[Score, ...] = ()  # per-class results on the member's own held-out samples, if any (scores.py)
    has_last_scores: bool = False  # whether `scores` were measured on the final model, after the final averaging
    # The member's PyTorch loop uses Adam, so exchanges average second moments instead of momentum.
    has_second_moments: bool = False
    is_on_plateau: bool = False  # the common model no longer improves on this member's samples (early_stopping.py)
    # The fraction of the run, in COOLDOWN_UNITS, at which the member started to decay its learning rate for an early
    # stop. It is 0 until then.
    cooldown_from: int = 0
    # For a user's own model (loop/model/frozen_part.py):
    unfrozen: bytes = b""  # which initially frozen parameters are now exchanged
    frozen_sketch: bytes = b""  # a short summary of the parameters that are still frozen
    buffer_sketch: bytes = b""  # a short summary of the model's buffers
    # A node that has joined through this member still prepares its data (early_stopping.py).
    awaits_newcomer: bool = False
    relayed_links: int = 0  # how many of `links` go through a relay
    cut_off_from: int = 0  # number of members that became unreachable when its last link closed (isolation.py)
    final_mean: bytes = b""  # the digest of the common model, once the member has it
    is_spent: bool = False  # the member's loop has used up its step budget, and waits for the final model
    # Outliers, that is members whose models are far from the majority (exchanging/ignored_members.py):
    ignores: bytes = b""  # concatenated key prefixes of the outliers that this member ignores
    # If the member has a single peer and that peer is an outlier: the peer's key prefix. The two members still
    # exchange.
    disputes: bytes = b""
    is_ignored: bool = False  # most of the member's peers ignore the member
    scales: bytes = b""  # approximate learning rate and input scale of a user's loop (members/scales.py)
    limit: int = Limit.UNKNOWN  # what keeps the member from exchanging more
    data_size: int = 0  # the rounded size of the member's training set; 0 if not stated (exchanging/data_weight.py)
    shares_data: bool = False  # other members draw their samples from the same data set
    proposes_cooldown: bool = False  # the member has seen most members on a plateau (early_stopping.py)
    metrics: tuple[Metric, ...] = ()  # what a user's loop has measured on its held-out samples (run_state/metrics.py)
    summary: bytes = b""  # the common model's losses on the member's held-out samples (models/calibration.py)
    worth: float = 1.0  # what one of the member's recent samples adds to `swarm_samples`, from 0 to 1
    # The samples in one step of a user's loop, and in one step of the swarm's recipe; 0 if unknown (rate_scale.py).
    batch: int = 0
    recipe_batch: int = 0
    streams: bytes = b""  # the parts of its streams of data that a user's loop has claimed (loop/streams/claims.py)
    held_out: bytes = b""  # checksums of some rows that it does not train on (loop/checks/held_out.py)
    is_loss_finite: bool = True  # if not, `loss` is 0, as before the first step
    peak_rate: float = 0.0  # the peak learning rate of a user's recipe; 0 if unknown (loop/owner_rate.py)

    @property
    def batch_share(self) -> float:
        """The share of one of the recipe's steps that a step of this member has, 0 to 1."""
        return min(1.0, self.batch / self.recipe_batch) if self.batch and self.recipe_batch else 1.0

    @property
    def ignored_names(self) -> list[str]:
        """The members that the sender ignores, each as the first 8 hex digits of its key."""
        return self.ignores.hex(" ", -SHORT_KEY_BYTES).split()

    def is_ignoring(self, key: bytes) -> bool:
        """Return whether the sender of this status ignores the member with this key."""
        return bool(self.ignores) and key[:SHORT_KEY_BYTES].hex() in self.ignored_names

    def __post_init__(self) -> None:
        _require(self.phase in _PHASES, "no such phase")
        _require(
            len(self.unfrozen) <= UNFROZEN_BYTES_MAX
            and len(self.frozen_sketch) <= FROZEN_SKETCH_BYTES_MAX
            and len(self.scales) <= SCALES_BYTES_MAX
            and len(self.summary) <= SUMMARY_BYTES_MAX
            and len(self.final_mean) <= MEAN_DIGEST_BYTES
            and len(self.buffer_sketch) <= BUFFER_SKETCH_BYTES_MAX,
            "the description of a model is too long",
        )
        _require(
            len(self.streams) <= STREAMS_BYTES_MAX and len(self.held_out) <= HELD_OUT_BYTES_MAX,
            "the description of the data is too long",
        )
        _require(
            len(self.ignores) <= IGNORED_MAX * SHORT_KEY_BYTES and len(self.disputes) <= SHORT_KEY_BYTES,
            "too many ignored members",
        )
        counts = (
            self.sequence,
            self.step,
            self.samples,
            self.bytes_sent,
            self.bytes_received,
            self.swarm_samples,
            self.command,
        )
        _require(0 <= min(counts) and max(counts) <= COUNT_MAX, "a count of the status is out of range")
        _require(0 <= self.links < 2**16 and 0 <= self.members < 2**32, "links or members is out of range")
        _require(0 <= self.cut_off_from < 2**32, "the number of lost members is out of range")
        _require(0 <= self.relayed_links < 2**16, "relayed links are out of range")
        _require(0 <= self.cooldown_from <= COOLDOWN_UNITS, "the beginning of a cooldown is out of range")
        _require(0 <= self.speed < 64 and 0 <= self.data_size < 256, "a speed or a size is out of range")
        _require(0 <= self.batch < 2**32 and 0 <= self.recipe_batch < 2**32, "a batch size is out of range")
        _require(len(self.scores) <= SCORES_MAX, "too many scores")
        for label, correct, samples in self.scores:
            _require(0 <= label < 2**16 and 0 <= correct <= samples < 2**32, "a score is out of range")
        _require(len(self.metrics) <= METRICS_MAX, "too many metrics")
        for name, value, samples, _ in self.metrics:
            _require(0 <= name < 2**32 and math.isfinite(value) and 0 < samples < 2**32, "a metric is out of range")
        _require(0 <= self.samples_per_s < 1e12 and 0 <= self.run_s < 1e12, "a rate or a time is out of range")
        _require(math.isfinite(self.loss) and -1 <= self.accuracy <= 1, "loss or accuracy is out of range")
        _require(0 <= self.peak_rate < math.inf, "the learning rate is out of range")
        _require(0 <= self.worth <= 1, "the worth of a sample is out of range")


@dataclass(frozen=True, slots=True)
class Update:
    """A membership record: the sender's view of one member, possibly itself."""

    key: bytes
    address: str  # comma-separated HOST:PORT entries, best first; "" if the member cannot be dialed
    incarnation: int
    state: int
    status: Status
    # The encoded record, cached by wire.py for forwarding.
    packed: bytes = field(default=b"", init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        _require(len(self.key) == KEY_BYTES, "a key has 32 bytes")
        _require_address(self.address)
        _require(0 <= self.incarnation < 2**32, "an incarnation is out of range")
        _require(self.state in _STATES, "no such state")


@dataclass(frozen=True, slots=True)
class Ping:
    """Asks whether the receiver is alive. Answered by Ack with the same number."""

    number: int  # identifies the probe
    updates: tuple[Update, ...] = ()

    def __post_init__(self) -> None:
        _require_probe(self.number, self.updates)


@dataclass(frozen=True, slots=True)
class PingRequest:
    """Asks the receiver to ping `target`. Answered by Ack with the same number if `target` answers."""

    number: int
    target: bytes
    updates: tuple[Update, ...] = ()

    def __post_init__(self) -> None:
        _require_probe(self.number, self.updates)
        _require(len(self.target) == KEY_BYTES, "a key has 32 bytes")


@dataclass(frozen=True, slots=True)
class Ack:
    """Says that the member in question is alive: the sender, or the target of a PingRequest."""

    number: int
    updates: tuple[Update, ...] = ()

    def __post_init__(self) -> None:
        _require_probe(self.number, self.updates)


@dataclass(frozen=True, slots=True)
class News:
    """Announces changes that should not wait for the next probe, such as joining, finishing and leaving."""

    updates: tuple[Update, ...]

    def __post_init__(self) -> None:
        _require(len(self.updates) <= UPDATES_MAX, f"more than {UPDATES_MAX} updates")


@dataclass(frozen=True, slots=True)
class MembersRequest:
    """Requests the receiver's member list. Answered by Members."""


@dataclass(frozen=True, slots=True)
class Members:
    """Lists the sender's own record, followed by a random subset of the members that it knows."""

    updates: tuple[Update, ...]

    def __post_init__(self) -> None:
        _require(len(self.updates) <= MEMBERS_MAX, f"more than {MEMBERS_MAX} members")


@dataclass(frozen=True, slots=True)
class ProgressOffer:
    """Asks the receiver to average its model's progress with the sender's. Answered by ProgressAnswer."""

    number: int  # identifies the offer
    value: float  # in the recipe's samples (run_state/model_progress.py)

    def __post_init__(self) -> None:
        _require(0 <= self.number < 2**32 and 0 <= self.value <= COUNT_MAX, "a number is out of range")


@dataclass(frozen=True, slots=True)
class ProgressAnswer:
    """Says what the sender has added to its progress, which the receiver then subtracts from its own."""

    number: int
    value: float  # the sender's progress before that
    moved: float = 0.0
    is_accepted: bool = False  # False if the sender has no model, or the two are too far apart to be averaged

    def __post_init__(self) -> None:
        _require(0 <= self.number < 2**32 and 0 <= self.value <= COUNT_MAX, "a number is out of range")
        _require(abs(self.moved) <= COUNT_MAX, "a number is out of range")


@dataclass(frozen=True, slots=True)
class FragmentRequest:
    """Asks for a fragment of the receiver's model. Answered by a FRAGMENT payload or a Refusal."""

    index: int
    # Digest of the sender's initial weights, if the sender accepts the fragment as a difference from these weights
    # (codec/difference.py).
    start: bytes = b""

    def __post_init__(self) -> None:
        _require(0 <= self.index < 2**20, "a fragment index is out of range")
        _require(len(self.start) <= START_DIGEST_BYTES, "a digest is too long")


@dataclass(frozen=True, slots=True)
class MeanState:
    """Tells a neighbour how far the sender is with the final mean. ending/plan.py explains the fields of the plan.

    Bit i of a mask stands for the slices of the plan's owner i.
    """

    stage: int
    attempt: int
    owners: bytes
    slice_blocks: int
    bits: int
    digest: bytes
    routed: int = 0  # a mask: the sender is the owner, or has chosen its parent towards it
    via_you: int = 0  # a mask: that parent is the receiver
    held: int = 0  # a mask: the sender has the results
    distrusts: bytes = b""  # concatenated key prefixes of the members whose updates have harmed the sender

    def __post_init__(self) -> None:
        owners, rest = divmod(len(self.owners), SHORT_KEY_BYTES)
        _require(0 <= self.stage < len(MeanStage) and 0 <= self.attempt < 2**62, "no such stage or attempt")
        _require(not rest and owners <= OWNERS_MAX and bool(owners) == bool(self.attempt), "invalid owners")
        _require(0 < self.slice_blocks <= SliceRequest.BLOCKS_MAX and 2 <= self.bits <= 16, "invalid slices")
        _require(len(self.digest) in (0, MEAN_DIGEST_BYTES), "a digest has the wrong length")
        _require(all(0 <= mask < 2**OWNERS_MAX for mask in (self.routed, self.via_you, self.held)), "invalid mask")
        _require(len(self.distrusts) <= IGNORED_MAX * SHORT_KEY_BYTES, "too many distrusted members")


@dataclass(frozen=True, slots=True)
class SliceRequest:
    """Asks for a slice for a mean (codec/mean_slice.py). Answered by a SLICE payload, once the receiver has it."""

    BLOCKS_MAX: ClassVar[int] = 256  # in one slice

    number: int  # identifies the request
    plan: int  # the tag of the final mean's plan; 0 asks for the receiver's current model
    index: int
    slices: int  # into how many the model is cut
    bits: int  # sets how finely the values are rounded
    sent_bits: int  # how many bits of each value to send
    is_result: bool = False  # asks for the mean itself, and not for a contribution to it
    blocks: bytes = b""  # a bitmap of the wanted blocks of the slice; empty for all

    def __post_init__(self) -> None:
        _require(0 <= self.number < 2**32 and 0 <= self.plan < 2**32, "a number is out of range")
        _require(0 <= self.index < self.slices < 2**32, "no such slice")
        _require(2 <= self.bits <= self.sent_bits <= FULL_BITS, "the bits are out of range")
        _require(len(self.blocks) <= self.BLOCKS_MAX // 8, "a bitmap is too long")


@dataclass(frozen=True, slots=True)
class Refusal:
    """Refuses an offer, or a request for a fragment, a piece or audit evidence."""

    kind: int  # PayloadKind.OFFER, FRAGMENT, PIECE, WORK or SLICE
    number: int  # exchange id, fragment index, id of the piece request, or offset in the audit evidence
    code: str  # the reason, such as BUSY
    updates: tuple[Update, ...] = ()  # members to ask instead

    def __post_init__(self) -> None:
        PayloadKind(self.kind)
        _require(len(self.updates) <= UPDATES_MAX, f"more than {UPDATES_MAX} updates")
        _require(0 <= self.number < 2**32, "a number is out of range")
        _require(len(self.code) <= 32, "a refusal code is too long")
        _require(self.code.isascii() and self.code.isprintable(), "a refusal code is plain text")


@dataclass(frozen=True, slots=True)
class Parting:
    """Announces that the sender is closing this link on purpose, so that the receiver does not suspect a crash."""


@dataclass(frozen=True, slots=True)
class Command:
    """A command of the swarm's owner to all nodes: signed, numbered, applied once and passed on."""

    sequence: int
    name: str  # pause | resume | stop | set NAME | ban
    value: str
    # The owner's Ed25519 signature of the experiment's hash, `sequence`, `name` and `value`. The experiment holds the
    # owner's public key.
    signature: bytes

    def __post_init__(self) -> None:
        _require(1 <= self.sequence <= COUNT_MAX, "a command's sequence number is out of range")
        _require(len(self.name) <= 32 and len(self.value) <= 64, "a command is too long")
        _require((self.name + self.value).isascii() and (self.name + self.value).isprintable(), "not plain text")
        _require(len(self.signature) == SIGNATURE_BYTES, f"a signature has {SIGNATURE_BYTES} bytes")


@dataclass(frozen=True, slots=True)
class SwarmKey:
    """The swarm's new secret key, which the owner creates with each ban. It is sent to members after the ban."""

    sequence: int  # sequence number of the ban command
    key: bytes = field(repr=False)
    signature: bytes = field(repr=False)  # the owner's signature of `as_command()`

    def __post_init__(self) -> None:
        _require(1 <= self.sequence <= COUNT_MAX, "a key's sequence number is out of range")
        _require(len(self.key) == KEY_BYTES, f"a key has {KEY_BYTES} bytes")
        _require(len(self.signature) == SIGNATURE_BYTES, f"a signature has {SIGNATURE_BYTES} bytes")

    def as_command(self) -> Command:
        """Return the key as a Command, the form that the owner signs.

        The key is never sent as a Command, because it would end up in logs: nodes log every command that they receive.
        """
        return Command(self.sequence, "swarm key", self.key.hex(), self.signature)


@dataclass(frozen=True, slots=True)
class Holdings:
    """Lists the sender's chunks as a bitmap. Bit i of `bits` (little-endian) stands for chunk `first` + i."""

    first: int
    bits: bytes

    def __post_init__(self) -> None:
        _require(0 <= self.first and self.first + 8 * len(self.bits) <= CHUNKS_MAX + 7, "a chunk is out of range")


@dataclass(frozen=True, slots=True)
class PieceRequest:
    """Asks for PIECE_BYTES of a chunk, or of the MANIFEST. Answered by a PIECE payload or a Refusal with its number."""

    number: int  # identifies the request
    chunk: int
    offset: int

    def __post_init__(self) -> None:
        _require(0 <= self.number < 2**32 and 0 <= self.chunk < 2**32, "a number is out of range")
        _require(0 <= self.offset < 2**32, "an offset is out of range")


@dataclass(frozen=True, slots=True)
class SharedList:
    """Lists the sender's parcels (serialised sets of shared samples), each with its digest and its size in bytes."""

    parcels: tuple[tuple[bytes, int], ...]
    class_sums: bytes = b""  # digest of the parcel with the sender's differentially private per-class sums

    def __post_init__(self) -> None:
        _require(len(self.class_sums) in (0, DIGEST_BYTES), "invalid digest or size of a parcel")
        _require(len(self.parcels) <= SHARING_MEMBERS_MAX, "too many parcels")
        for digest, size in self.parcels:
            _require(len(digest) == DIGEST_BYTES and 0 < size <= SHARED_BYTES_MAX, "invalid digest or size of a parcel")


@dataclass(frozen=True, slots=True)
class SharedRequest:
    """Asks for PIECE_BYTES of a parcel of samples. Answered by a SHARED payload, unless the connection is busy."""

    digest: bytes
    offset: int

    def __post_init__(self) -> None:
        _require(len(self.digest) == DIGEST_BYTES, "a digest has the wrong length")
        _require(0 <= self.offset < SHARED_BYTES_MAX, "an offset is out of range")


@dataclass(frozen=True, slots=True)
class WorkRequest:
    """Asks for PIECE_BYTES of the evidence of the receiver's training. Answered by a WORK payload or a Refusal.

    The first request of an audit has offset 0, and is answered once the trainer has produced the evidence.
    """

    number: int  # identifies the audit; chosen by the sender
    offset: int

    def __post_init__(self) -> None:
        _require(0 <= self.number < 2**32 and 0 <= self.offset < 2**32, "a number is out of range")


@dataclass(frozen=True, slots=True)
class ThanksRequest:
    """Asks for the receiver's name and its partners' contributions. Answered by Thanks."""


Helper = tuple[bytes, str, int, int, int]
"""One contributor, as observed by the sender: (key, display name or "", exchanges, samples, seconds)."""


@dataclass(frozen=True, slots=True)
class Thanks:
    """The sender's display name, and its statement of how much work each of its partners (`helpers`) has done."""

    name: str
    helpers: tuple[Helper, ...]
    signer: bytes = b""  # the sender's Ed25519 public key
    signature: bytes = b""  # made with the key `signer`, so that third parties can verify the statement later

    def __post_init__(self) -> None:
        _require(len(self.helpers) <= CONTRIBUTORS_MAX, "too many helpers")
        _require(len(self.signer) in (0, KEY_BYTES), f"a key has {KEY_BYTES} bytes")
        _require(len(self.signature) in (0, SIGNATURE_BYTES), f"a signature has {SIGNATURE_BYTES} bytes")
        _require(is_name(self.name) and all(is_name(helper[1]) for helper in self.helpers), "not a name")
        for key, _, *counts in self.helpers:
            _require(len(key) == KEY_BYTES, "a key has 32 bytes")
            _require(0 <= min(counts) and max(counts) <= COUNT_MAX, "a count is out of range")


@dataclass(frozen=True, slots=True)
class GreetingsRequest:
    """Asks for the versions and names of the receiver's peers. Answered by Greetings."""

    # The concatenated key prefixes of the only members that are wanted. The answer then includes second-hand names.
    members: bytes = b""

    def __post_init__(self) -> None:
        _require(len(self.members) <= GREETINGS_MAX * SHORT_KEY_BYTES, f"more than {GREETINGS_MAX} members")


@dataclass(frozen=True, slots=True)
class Greetings:
    """Lists (key, version, name) of the sender's current and former peers."""

    members: tuple[tuple[bytes, str, str], ...]

    def __post_init__(self) -> None:
        _require(len(self.members) <= GREETINGS_MAX, f"more than {GREETINGS_MAX} greetings")
        for key, version, name in self.members:
            _require(len(key) == KEY_BYTES, "a key has 32 bytes")
            _require_version_and_name(version, name)


@dataclass(frozen=True, slots=True)
class Unknown:
    """Stands for a message of a kind that only later versions know. It is ignored, and never sent."""


@dataclass(frozen=True, slots=True)
class DialBackRequest:
    """Asks whether the receiver can reach the sender at this address. Answered by DialBack."""

    address: str

    def __post_init__(self) -> None:
        _require_address(self.address)


@dataclass(frozen=True, slots=True)
class DialBack:
    """The result of dialing the address of a DialBackRequest: `code` is empty if it worked."""

    address: str
    code: str

    def __post_init__(self) -> None:
        _require_address(self.address)
        _require(len(self.code) <= 32 and self.code.isascii() and self.code.isprintable(), "not a code")


@dataclass(frozen=True, slots=True)
class NeighboursRequest:
    """Asks which members the receiver can introduce the sender to, for hole punching. Answered by Neighbours."""


@dataclass(frozen=True, slots=True)
class Neighbours:
    """Lists the members that the sender can introduce the receiver to, and the members at the receiver's IP."""

    members: tuple[bytes, ...] = ()
    at_your_ip: tuple[bytes, ...] = ()

    def __post_init__(self) -> None:
        for keys in (self.members, self.at_your_ip):
            _require(len(keys) <= NEIGHBOURS_MAX, f"more than {NEIGHBOURS_MAX} neighbours")
            _require(all(len(key) == KEY_BYTES for key in keys), "a key has 32 bytes")


@dataclass(frozen=True, slots=True)
class IntroductionRequest:
    """Requests an introduction to `peer`.

    The receiver sends an Introduction to both nodes, or declines with a Neighbours list that omits `peer`.
    """

    peer: bytes

    def __post_init__(self) -> None:
        _require(len(self.peer) == KEY_BYTES, "a key has 32 bytes")


@dataclass(frozen=True, slots=True)
class Introduction:
    """Tells the receiver to hole-punch a link to `peer` at `address`. The peer gets a matching Introduction."""

    peer: bytes
    address: str  # IP:PORT
    dials: bool  # whether the receiver starts the handshake; true for exactly one of the two nodes

    def __post_init__(self) -> None:
        _require(len(self.peer) == KEY_BYTES, "a key has 32 bytes")
        _require_address(self.address)


Message = (
    Ping
    | PingRequest
    | Ack
    | News
    | MembersRequest
    | Members
    | FragmentRequest
    | Refusal
    | Parting
    | Command
    | DialBackRequest
    | DialBack
    | Holdings
    | PieceRequest
    | SharedList
    | SharedRequest
    | WorkRequest
    | SwarmKey
    | ThanksRequest
    | Thanks
    | GreetingsRequest
    | Greetings
    | NeighboursRequest
    | Neighbours
    | IntroductionRequest
    | Introduction
    | MeanState
    | SliceRequest
    | ProgressOffer
    | ProgressAnswer
    | Unknown
)


class PayloadKind(enum.IntEnum):
    UNKNOWN = 0  # stands for any kind that only later versions know; never sent
    OFFER = 1
    ANSWER = 2
    FRAGMENT = 3
    PIECE = 4  # a piece of a chunk
    SHARED = 5  # the digest of a parcel of shared samples, followed by a part of the parcel
    WORK = 6  # the total size of the evidence for an audit, followed by a part of the evidence
    SLICE = 7  # a slice for a mean


@dataclass(frozen=True, slots=True)
class Header:
    """Precedes the body of a payload."""

    kind: PayloadKind
    incarnation: int
    number: int  # exchange id, fragment index, id of the piece request, or offset in a parcel or in audit evidence
    step: int  # the sender's training step when the body was made
    # Time stamps to measure queueing delay, in ticks of queueing_delay.py; 0 for a fragment or a piece.
    sent_at: int = 0  # the sending time on the sender's clock, whose origin is arbitrary
    lag: int = 0  # in an answer: arrival of the offer by the answering node's clock, minus the offer's `sent_at`
    progress: float = 0.0  # in a fragment: how far the donor's model has come, in the recipe's samples

    def __post_init__(self) -> None:
        for count in (self.incarnation, self.number, self.sent_at, self.lag):
            _require(0 <= count < 2**32, "a header field is out of range")
        _require(0 <= self.step <= COUNT_MAX, "a header's step is out of range")
        _require(0 <= self.progress <= COUNT_MAX, "a header's progress is out of range")


def is_name(text: str) -> bool:
    """Return whether `text` is a valid name: one short line, without control characters or text direction marks."""
    if len(text) > NAME_CHARS_MAX:
        return False
    # Unassigned characters (Cn) are allowed, because they may be assigned in another member's newer Python.
    return text.isprintable() or not any(unicodedata.category(char) in ("Cc", "Cf", "Cs", "Zl", "Zp") for char in text)


def is_rule_name(text: object) -> bool:
    """Return whether a rule or a codec may have this name."""
    is_short = isinstance(text, str) and 0 < len(text) <= RULE_NAME_CHARS_MAX
    return is_short and _VERSION_CHARS.issuperset(str(text).replace("_", ""))


def _require_probe(number: int, updates: tuple[Update, ...]) -> None:
    _require(0 <= number < 2**32, "a probe number is out of range")
    _require(len(updates) <= UPDATES_MAX, f"more than {UPDATES_MAX} updates")


def _require_version_and_name(version: str, name: str) -> None:
    _require(len(version) <= VERSION_CHARS_MAX and _VERSION_CHARS.issuperset(version), "not a version")
    _require(is_name(name), "not a name")


def _require_address(address: str) -> None:
    _require(len(address) <= ADDRESS_CHARS_MAX, "an address is too long")
    _require(address.isascii() and address.isprintable(), "an address is plain text")


def _require(condition: bool, error_message: str) -> None:
    if not condition:
        raise ValueError(error_message)
