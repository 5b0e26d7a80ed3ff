"""Every message between two nodes, with its limits.

A message checks its limits when it is created, on both sides of the wire. One that breaks a limit can neither be sent
nor reach the protocol of the receiver. compatibility.py says how to add a field, a kind or a feature.
"""

from __future__ import annotations

import enum
import math
import string
import unicodedata
from dataclasses import dataclass, field
from typing import TypeVar

VERSION = 6
KEY_BYTES = 32
ADDRESS_CHARS_MAX = 128  # everywhere: on the command line, in tickets, in hellos, in updates
SIGNATURE_BYTES = 64
UPDATES_MAX = 8  # member records per probe, about 100 bytes each
MEMBERS_MAX = 224  # in a Members reply: at most 287 bytes each, so 64,294 of the 65,536 bytes of a control message
SCORES_MAX = 12  # per-class scores in a status: at most 17 bytes each
MEMBERS_WITH_SCORES_MAX = 130  # in a Members reply, at most 493 bytes each
COUNT_MAX = 2**62
COOLDOWN_UNITS = 60_000  # the cooldown's start is sent in units of 1/60,000 of the run, which fits 3 bytes
CONTROL_BYTES_MAX = 65_536
HEADER_BYTES_MAX = 256
BODY_BYTES_MAX = 1 << 20
# Length of a link's send queue. libzmq counts messages instead of bytes, so a link buffers at most this many bodies.
# When the queue is full, `send` returns False. 32 lets a burst of small messages through.
QUEUE_MESSAGES = 32
CHUNKS_MAX = 100_000  # chunks per data set
# Size limits of the fields of `Status` that describe a user's model.
UNFROZEN_BYTES_MAX = 64
FROZEN_SKETCH_BYTES_MAX = 17
BUFFER_SKETCH_BYTES_MAX = 96
SCALES_BYTES_MAX = 16
SHORT_KEY_BYTES = 4  # length of the key prefix that identifies an ignored member
IGNORED_MAX = 6  # ignored members listed in a status
PIECE_BYTES = 1 << 15  # chunk data per payload: an exchange that waits behind it loses 26 ms at 10 mbit/s
SHARED_BYTES_MAX = 16 << 20  # size of a parcel: the serialised samples that one member shares with the others
SHARED_MAX = 224  # members that share samples
DIGEST_BYTES = 16
START_DIGEST_BYTES = 8  # size of the digests in `FragmentRequest.start` and `Status.final_mean`
HELPERS_MAX = 224  # in a Thanks message: at most 226 bytes each, so 50,624 of the 65,536 bytes of a control message
NAME_CHARS_MAX = 40  # of the name that a person chooses
VERSION_CHARS_MAX = 16  # of a version of gossip, such as 0.4.0
# Assumed for a node whose greeting names no rule or codec (version 0.4.0 and older).
DEFAULT_RULE = "gossip"
DEFAULT_CODEC = "lattice"
RULE_NAME_CHARS_MAX = 24  # of a rule's or a codec's name: both must fit into a routing id, with the rest of a greeting
RULE_NAME_FORM = f"1 to {RULE_NAME_CHARS_MAX} letters, digits and '._+-'"
GREETINGS_MAX = 224  # in a Greetings message: at most 214 bytes each
NEIGHBOURS_MAX = 32  # in each list of a Neighbours message
MANIFEST = 2**32 - 1  # stands for the data set's manifest where a chunk is asked for
E = TypeVar("E", bound=enum.Enum)


def fingerprint_index(fragments: int) -> int:
    """Return the reserved fragment index that requests a model's fingerprint (loop/fingerprint.py).

    Members up to version 0.5.0 refuse it. Up to 0.4.0, they cannot read an index above 65,535.
    """
    return max(fragments, 2**16 - 1)


def with_plain_members(kind: type[E]) -> type[E]:
    """Makes `State.ALIVE` a plain attribute, as it is from Python 3.12 on.

    Python 3.11 looks each member up through a descriptor, in 0.2 microseconds, and nodes do that all the time.
    """
    for member in kind:
        type.__setattr__(kind, member.name, member)
    return kind


@with_plain_members
class State(enum.IntEnum):
    """The state of a member, as far as others know. Of two reports with the same incarnation, the higher value wins."""

    ALIVE = 0
    SUSPECT = 1
    DEAD = 2
    LEFT = 3


@with_plain_members
class Phase(enum.IntEnum):
    """The stage of a member's life cycle."""

    JOINING = 0  # has no model of the swarm yet: can neither exchange nor give one to newcomers
    TRAINING = 1
    SETTLING = 2  # final averaging: the run is over, the node exchanges but does not train
    DONE = 3
    PAUSED = 4  # has a model and exchanges, but trains only when the owner says so


class Purpose(enum.IntEnum):
    """Why a fragment is asked for. Version 0.4.0 ignores it."""

    JOIN = 0  # a newcomer downloads the model
    MEAN = 1  # to compute the mean of the members' models; sent with higher precision
    FINAL = 2  # like MEAN, but served only once the model no longer changes
    FROZEN = 3  # version 0.5.0 asks for digests of frozen tensors; it gets the fingerprint, and ignores that


class Feature(enum.IntEnum):
    """Something that a node supports and others may not. The value is the number of its bit in a greeting."""

    IGNORES_UNKNOWN = 0  # ignores unknown fields and kinds of messages
    LISTS_GREETINGS = 1  # answers a GreetingsRequest
    INTRODUCES = 2  # introduces peers to each other, and acts on introductions
    PROJECTIONS = 3  # decodes low-rank projections at the start of an offer (codec/projections.py)
    ENDS_IN_PIECES = 4  # splits final averaging into pieces if a member sets `Status.has_slow_link`
    SQUARE_MEANS = 5  # decodes means of Adam's second moments at the end of an offer (codec/momentum.py)
    COMPACT_OFFERS = 6  # decodes compact offers (codec/offer.py)


COMPACT_BITS = (4, 5)  # bits per parameter that compact offers support; they transmit one bit fewer
FEATURES = sum(1 << feature for feature in Feature)  # bit mask of this version's features


@dataclass(frozen=True, slots=True)
class Greeting:
    """A node's description of itself, sent when a link opens. It is not verified."""

    features: int = FEATURES  # a bit for each Feature
    version: str = ""  # version of the gossip package
    name: str = ""  # display name chosen by the user
    rule: str = DEFAULT_RULE  # the name of its update rule; "" for a client, which does not train
    codec: str = DEFAULT_CODEC

    def __post_init__(self) -> None:
        _require((not self.rule or is_rule_name(self.rule)) and is_rule_name(self.codec), "not a rule and a codec")
        _require(0 <= self.features < 2**64, "features are out of range")
        _require_version_and_name(self.version, self.name)

    def supports(self, feature: Feature) -> bool:
        return bool(self.features >> feature & 1)


Score = tuple[int, int, int]
"""A class, how many held-out samples of it a member's model gets right, and how many there are."""

_STATES = frozenset(State)
_PHASES = frozenset(Phase)
_VERSION_CHARS = frozenset(string.ascii_letters + string.digits + ".+-")


@dataclass(frozen=True, slots=True)
class Status:
    """A member's report on itself. The higher `sequence` wins. Counts are totals since the run began."""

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
    swarm_samples: int = 0  # samples of all members together, by this member's clock (clock.py)
    run_s: float = 0.0  # how long the run has gone on, by this member's clock
    wants_end: bool = False  # a stopping criterion holds for this member
    members: int = 0  # how many members are alive, itself included, by what this member knows
    command: int = 0  # sequence number of the latest command of the owner that this member knows
    speed: int = 0  # log2 of its samples per second, where living members divide the data (readers.py); else 0
    scores: tuple[Score, ...] = ()  # per-class results on the member's own held-out samples, if any (scores.py)
    has_last_scores: bool = False  # `scores` were measured after the final averaging
    has_second_moments: bool = False  # its own training loop uses Adam, so exchanges average these instead of momentum
    is_clearly_non_iid: bool = False  # only nodes of version 0.4.0 set it, and only they read it
    is_on_plateau: bool = False  # the common model no longer improves on this member's samples (early_stopping.py)
    cooldown_from: int = 0  # the share of the run's limit at which its cooldown began, in COOLDOWN_UNITS; 0 before
    # For a user's own model (loop/frozen_part.py):
    unfrozen: bytes = b""  # which initially frozen parameters are now exchanged
    frozen_sketch: bytes = b""  # a short summary of the parameters that are still frozen
    buffer_sketch: bytes = b""  # a short summary of the model's buffers
    awaits_newcomer: bool = False  # a node that has joined through this one still prepares its data (early_stopping.py)
    relayed_links: int = 0  # how many of `links` are relayed by a meeting point
    cut_off_from: int = 0  # number of members that became unreachable when its last link closed (isolation.py)
    reads_differences: bool = False  # it keeps its starting weights, and can end its run by download
    final_mean: bytes = b""  # a digest of the members whose models it has downloaded (loop/means.py)
    is_spent: bool = False  # its training loop has used up its step budget, and waits for the final model
    has_slow_link: bool = False  # too slow for offers of the whole model (ending/final_averaging.py)
    # Outliers, that is members whose models are far from the others' (exchanging/ignored_members.py):
    ignores: bytes = b""  # concatenated key prefixes of the outliers that this member ignores
    disputes: bytes = b""  # key prefix of its only peer, if that is an outlier; the two still exchange
    is_ignored: bool = False  # most of its own peers ignore it
    scales: bytes = b""  # approximate learning rate and input scale of a user's loop (loop/scales.py)

    @property
    def ignored_names(self) -> list[str]:
        """The first 8 hex digits of the keys of the members that it ignores."""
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
            and len(self.final_mean) <= START_DIGEST_BYTES
            and len(self.buffer_sketch) <= BUFFER_SKETCH_BYTES_MAX,
            "the description of a model is too long",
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
        _require(0 <= self.speed < 64, "a speed is out of range")
        _require(len(self.scores) <= SCORES_MAX, "too many scores")
        for label, correct, samples in self.scores:
            _require(0 <= label < 2**16 and 0 <= correct <= samples < 2**32, "a score is out of range")
        _require(0 <= self.samples_per_s < 1e12 and 0 <= self.run_s < 1e12, "a rate or a time is out of range")
        _require(math.isfinite(self.loss) and -1 <= self.accuracy <= 1, "loss or accuracy is out of range")


@dataclass(frozen=True, slots=True)
class Update:
    """A membership record: the sender's view of one member, possibly itself."""

    key: bytes
    address: str  # HOST:PORT, or several with commas between, best first; "" where it cannot be dialed
    incarnation: int
    state: int
    status: Status
    packed: bytes = field(default=b"", init=False, repr=False, compare=False)  # encoded by wire.py, to be passed on

    def __post_init__(self) -> None:
        _require(len(self.key) == KEY_BYTES, "a key has 32 bytes")
        _require_address(self.address)
        _require(0 <= self.incarnation < 2**32, "an incarnation is out of range")
        _require(self.state in _STATES, "no such state")


@dataclass(frozen=True, slots=True)
class Ping:
    """Asks whether the receiver is alive. Answered by Ack with the same number."""

    number: int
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
    """Asks which members the receiver knows. Answered by Members."""


@dataclass(frozen=True, slots=True)
class Members:
    """Lists a sample of the members that the sender knows, itself first."""

    updates: tuple[Update, ...]

    def __post_init__(self) -> None:
        _require(len(self.updates) <= MEMBERS_MAX, f"more than {MEMBERS_MAX} members")


@dataclass(frozen=True, slots=True)
class FragmentRequest:
    """Asks for a fragment of the receiver's model. Answered by a FRAGMENT payload or a Refusal."""

    index: int
    start: bytes = b""  # a digest of its starting weights, from a node that reads codec/difference.py
    purpose: int = Purpose.JOIN

    def __post_init__(self) -> None:
        _require(0 <= self.index < 2**20, "a fragment index is out of range")
        _require(len(self.start) <= START_DIGEST_BYTES and 0 <= self.purpose < 256, "not a digest and a purpose")


@dataclass(frozen=True, slots=True)
class Refusal:
    """Refuses an offer, or a request for a fragment, a piece or a node's work."""

    kind: int  # PayloadKind.OFFER, FRAGMENT, PIECE or WORK
    number: int  # exchange id, fragment index, number of the request for a piece, or offset in the work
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
    """Announces that the sender closes this link, only because it has enough of them."""


@dataclass(frozen=True, slots=True)
class Command:
    """A command of the swarm's owner to all nodes: signed, numbered, applied once and passed on."""

    sequence: int
    name: str  # pause | resume | stop | set NAME | ban
    value: str
    signature: bytes  # Ed25519 over spec hash, sequence, name and value, by the key whose public half the spec names

    def __post_init__(self) -> None:
        _require(1 <= self.sequence <= COUNT_MAX, "a command's sequence number is out of range")
        _require(len(self.name) <= 32 and len(self.value) <= 64, "a command is too long")
        _require((self.name + self.value).isascii() and (self.name + self.value).isprintable(), "not plain text")
        _require(len(self.signature) == SIGNATURE_BYTES, f"a signature has {SIGNATURE_BYTES} bytes")


@dataclass(frozen=True, slots=True)
class SwarmKey:
    """The swarm's new secret key, made by its owner with a ban. Sent only to members, after the ban itself."""

    sequence: int  # sequence number of the ban command
    key: bytes = field(repr=False)
    signature: bytes = field(repr=False)  # the owner's signature of `as_command()`

    def __post_init__(self) -> None:
        _require(1 <= self.sequence <= COUNT_MAX, "a key's sequence number is out of range")
        _require(len(self.key) == KEY_BYTES, f"a key has {KEY_BYTES} bytes")
        _require(len(self.signature) == SIGNATURE_BYTES, f"a signature has {SIGNATURE_BYTES} bytes")

    def as_command(self) -> Command:
        """Return the key as a Command, the form that the owner signs.

        It is never sent in this form, because members log commands, and older versions log even unknown ones.
        """
        return Command(self.sequence, "swarm key", self.key.hex(), self.signature)


@dataclass(frozen=True, slots=True)
class Holdings:
    """Says which chunks of the data set the sender has: a bit for each from `first` on, the lowest bit first."""

    first: int
    bits: bytes

    def __post_init__(self) -> None:
        _require(0 <= self.first and self.first + 8 * len(self.bits) <= CHUNKS_MAX + 7, "a chunk is out of range")


@dataclass(frozen=True, slots=True)
class PieceRequest:
    """Asks for PIECE_BYTES of a chunk, or of the MANIFEST. Answered by a PIECE payload or a Refusal with its number."""

    number: int
    chunk: int
    offset: int

    def __post_init__(self) -> None:
        _require(0 <= self.number < 2**32 and 0 <= self.chunk < 2**32, "a number is out of range")
        _require(0 <= self.offset < 2**32, "an offset is out of range")


@dataclass(frozen=True, slots=True)
class SharedList:
    """Lists the sender's parcels (serialised sets of shared samples), each with its digest and its size in bytes."""

    parcels: tuple[tuple[bytes, int], ...]
    class_sums: bytes = b""  # digest of the parcel that holds the sender's own noised class sums

    def __post_init__(self) -> None:
        _require(len(self.class_sums) in (0, DIGEST_BYTES), "no such parcel")
        _require(len(self.parcels) <= SHARED_MAX, "too many parcels")
        for digest, size in self.parcels:
            _require(len(digest) == DIGEST_BYTES and 0 < size <= SHARED_BYTES_MAX, "no such parcel")


@dataclass(frozen=True, slots=True)
class SharedRequest:
    """Asks for PIECE_BYTES of a parcel of samples. Answered by a SHARED payload, unless the connection is busy."""

    digest: bytes
    offset: int

    def __post_init__(self) -> None:
        _require(len(self.digest) == DIGEST_BYTES, "a digest has another length")
        _require(0 <= self.offset < SHARED_BYTES_MAX, "an offset is out of range")


@dataclass(frozen=True, slots=True)
class WorkRequest:
    """Asks for PIECE_BYTES of the evidence of the receiver's training. Answered by a WORK payload or a Refusal.

    The first request of an audit, with the offset 0, is answered once there is something to show.
    """

    number: int  # identifies the audit; chosen by the sender
    offset: int

    def __post_init__(self) -> None:
        _require(0 <= self.number < 2**32 and 0 <= self.offset < 2**32, "a number is out of range")


@dataclass(frozen=True, slots=True)
class ThanksRequest:
    """Asks for the receiver's name and its partners' contributions. Answered by Thanks, from version 0.3.0 on."""


Helper = tuple[bytes, str, int, int, int]
"""A member's key, its name or "", and what the sender has seen of its work: exchanges, samples and seconds."""


@dataclass(frozen=True, slots=True)
class Thanks:
    """The sender's display name, and its statement of how much work each of its partners (`helpers`) has done."""

    name: str
    helpers: tuple[Helper, ...]
    signer: bytes = b""  # an Ed25519 public key of the sender's
    signature: bytes = b""  # by that key, so that others can check it later

    def __post_init__(self) -> None:
        _require(len(self.helpers) <= HELPERS_MAX, "too many helpers")
        _require(len(self.signer) in (0, KEY_BYTES), f"a key has {KEY_BYTES} bytes")
        _require(len(self.signature) in (0, SIGNATURE_BYTES), f"a signature has {SIGNATURE_BYTES} bytes")
        _require(is_name(self.name) and all(is_name(helper[1]) for helper in self.helpers), "not a name")
        for key, _, *counts in self.helpers:
            _require(len(key) == KEY_BYTES, "a key has 32 bytes")
            _require(0 <= min(counts) and max(counts) <= COUNT_MAX, "a count is out of range")


@dataclass(frozen=True, slots=True)
class GreetingsRequest:
    """Asks for the versions and names of the receiver's peers. Answered by Greetings."""


@dataclass(frozen=True, slots=True)
class Greetings:
    """Lists key, version and name of members that the sender is or was linked with. Version "": 0.3.0 or older."""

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
    """Asks to whom the receiver can introduce the sender. Answered by Neighbours."""


@dataclass(frozen=True, slots=True)
class Neighbours:
    """Lists linked members to which the sender can introduce the receiver, and those that share the receiver's IP."""

    members: tuple[bytes, ...] = ()
    at_your_ip: tuple[bytes, ...] = ()

    def __post_init__(self) -> None:
        for keys in (self.members, self.at_your_ip):
            _require(len(keys) <= NEIGHBOURS_MAX, f"more than {NEIGHBOURS_MAX} neighbours")
            _require(all(len(key) == KEY_BYTES for key in keys), "a key has 32 bytes")


@dataclass(frozen=True, slots=True)
class IntroductionRequest:
    """Asks for an introduction to `peer`. Answered by an Introduction to both, or by Neighbours without `peer`."""

    peer: bytes

    def __post_init__(self) -> None:
        _require(len(self.peer) == KEY_BYTES, "a key has 32 bytes")


@dataclass(frozen=True, slots=True)
class Introduction:
    """Tells the receiver to hole-punch a link to `peer` at `address`. The peer gets a matching Introduction."""

    peer: bytes
    address: str  # IP:PORT
    dials: bool  # true for one of the two ends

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
    | Unknown
)


@with_plain_members
class PayloadKind(enum.IntEnum):
    UNKNOWN = 0  # stands for any kind that only later versions know; never sent
    OFFER = 1
    ANSWER = 2
    FRAGMENT = 3
    PIECE = 4  # of a chunk of the data set
    SHARED = 5  # the digest of a parcel of shared samples, followed by a part of the parcel
    WORK = 6  # the total size of the evidence for an audit, followed by a part of the evidence


@dataclass(frozen=True, slots=True)
class Header:
    """Precedes the body of a payload."""

    kind: PayloadKind
    incarnation: int
    number: int  # exchange id, fragment index, number of the request for a piece, or offset in a parcel or a work
    step: int  # the sender's training step when the body was made
    # Time stamps to measure queueing delay, in ticks of queueing_delay.py; 0 for a fragment or a piece.
    sent_at: int = 0  # by the sender's clock, which may start anywhere
    lag: int = 0  # in an answer: arrival of the offer by the answering node's clock, minus the offer's `sent_at`

    def __post_init__(self) -> None:
        for count in (self.incarnation, self.number, self.sent_at, self.lag):
            _require(0 <= count < 2**32, "a header field is out of range")
        _require(0 <= self.step <= COUNT_MAX, "a header's step is out of range")


def is_name(text: str) -> bool:
    """Return whether `text` is a valid name: one short line, without control characters or text direction marks."""
    if len(text) > NAME_CHARS_MAX:
        return False
    # Characters that are new in Unicode (Cn) are let through: not every member's Python knows them yet.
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


NO_GREETING = Greeting(features=0)  # placeholder for peers of version 0.3.0 or older, which send no greeting
