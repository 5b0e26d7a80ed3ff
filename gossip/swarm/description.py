"""A run's description: what all members share, whichever trainer they use.

Its *canonical form* is JSON with sorted keys. A joining node receives it, and its hash identifies the run in handshakes
and signatures. So the text never changes once a swarm is founded, and is kept as it came.

A program's form holds only its name, its owner and the table "program". An experiment's form holds all settings of the
built-in trainer, of which this module reads a few. Up to version 0.8.0, a program's form was an experiment's, with its
tensors in model.torch and unused defaults elsewhere.
"""

import hashlib
import json
import math
from dataclasses import dataclass, field
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from gossip.errors import SpecError
from gossip.swarm.protocol.settings import INITIAL_BLOCKS, INITIAL_EVERY_STEPS, RunSettings
from gossip.util.strict_json import parse_json
from gossip.util.units import parse_duration

# The size limit of the canonical form, which a joining node receives in one message. It fits 2,000 class names.
CANONICAL_BYTES_MAX = 49_152
BACKBONE_CHARS_MAX = 64  # of a backbone's name in a refusal

Name = Annotated[
    str, Meta(pattern=r"^[A-Za-z0-9][A-Za-z0-9._-]{0,63}\Z", description="up to 64 letters, digits, '.', '_', '-'")
]
Owner = Annotated[
    str,
    Meta(
        pattern=r"^([0-9a-f]{64})?\Z",
        description='64 lowercase hex digits, which "gossip owner-key FILE" prints, or "" for a new key',
    ),
]
_Length = Annotated[int, Meta(ge=1, le=10**15)]


class _Program(msgspec.Struct):
    steps: _Length
    scaling: Literal["none", "members"]
    tensors: tuple[str, ...]
    averages_momentum: bool


class _Train(msgspec.Struct):
    samples: _Length
    time: str = ""
    scaling: str = "none"
    momentum: float = 0.0


class _Model(msgspec.Struct):
    torch: tuple[str, ...] = ()


class _Recipe(msgspec.Struct):
    format: str = ""
    classes: tuple[str, ...] = ()


class _ProgramForm(msgspec.Struct):
    name: Name
    owner: Owner
    program: _Program


class _ExperimentForm(msgspec.Struct):
    name: Name
    train: _Train
    model: _Model
    recipe: _Recipe
    layers: tuple[str, ...]
    owner: Owner = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class RunDescription:
    """What a run is. Get one from `of_program`, from an experiment's `description`, or with `read`."""

    canonical: bytes = field(repr=False)
    name: str
    owner: str  # the Ed25519 public key (64 hex digits) that verifies commands; "" until the swarm is founded
    is_program: bool  # whether members train in programs of their own, and not with the built-in trainer
    length: int  # in `unit`
    scaling: str  # "none" unless more members raise the learning rate
    layout: tuple[str, ...]  # the model: a line for each of a program's tensors, or for each of an experiment's layers
    averages_momentum: bool  # whether a program's members may average their optimizers' momentum
    time_limit_s: float = math.inf
    own_classes: tuple[str, ...] = ()  # the classes' names, if each member scores them on samples of its own

    @classmethod
    def of_program(
        cls,
        name: str,
        steps: int,
        tensors: tuple[str, ...],
        scaling: str,
        averages_momentum: bool = False,
        owner: str = "",
    ) -> RunDescription:
        """Describe the run of a user's program.

        Args:
            name: The name of the run and of its folder.
            steps: The length of the run, in steps of one machine, or without scaling of all members together.
            tensors: A line for each exchanged tensor.
            scaling: "members" or "none".
            averages_momentum: Whether gossip can reach a momentum buffer of the optimizer.
            owner: The public key that may command the swarm, or "" for a new one.

        Raises:
            SpecError: If a value is out of range, or the description is too long.
        """
        program = {"steps": steps, "scaling": str(scaling), "tensors": tensors, "averages_momentum": averages_momentum}
        return cls.read(canonical_json({"name": name, "owner": owner, "program": program}), "this program's run")

    @classmethod
    def read(cls, canonical: bytes, source: str = "the swarm's description") -> RunDescription:
        """Read a canonical form, which a peer may have sent. Raises SpecError, whose message begins with `source`."""
        if len(canonical) > CANONICAL_BYTES_MAX:
            raise SpecError(f"{source}: {len(canonical)} bytes, expected at most {CANONICAL_BYTES_MAX}")
        try:
            table = parse_json(canonical)
            if "program" in table:
                return cls._from_program(canonical, msgspec.convert(table, _ProgramForm))
            form = msgspec.convert(table, _ExperimentForm)
        except (ValueError, TypeError) as error:
            raise SpecError(f"{source} is invalid ({error}); is it from another version of gossip?") from error
        return cls(
            canonical=canonical,
            name=form.name,
            owner=form.owner,
            is_program=bool(form.model.torch),
            length=form.train.samples,
            scaling=form.train.scaling,
            layout=form.model.torch or form.layers,
            averages_momentum=bool(form.model.torch) and form.train.momentum > 0,
            time_limit_s=parse_duration(form.train.time) if form.train.time else math.inf,
            own_classes=form.recipe.classes if form.recipe.format.endswith("own") else (),
        )

    @classmethod
    def _from_program(cls, canonical: bytes, form: _ProgramForm) -> RunDescription:
        return cls(
            canonical=canonical,
            name=form.name,
            owner=form.owner,
            is_program=True,
            length=form.program.steps,
            scaling=form.program.scaling,
            layout=form.program.tensors,
            averages_momentum=form.program.averages_momentum,
        )

    @property
    def hash(self) -> bytes:
        """The first 8 bytes of the SHA-256 of the canonical form."""
        return hash_of(self.canonical)

    @property
    def unit(self) -> str:
        """What the run's length and its members' progress count: "steps" or "samples"."""
        return "steps" if self.is_program else "samples"

    def owned_by(self, owner: str) -> RunDescription:
        """Return a copy with this owner key, to found a swarm with."""
        return self.read(canonical_json(parse_json(self.canonical) | {"owner": owner}))

    def with_layout(self, tensors: tuple[str, ...]) -> RunDescription:
        """Return a copy of a program's description with other tensors."""
        return self.of_program(self.name, self.length, tensors, self.scaling, self.averages_momentum, self.owner)

    def program_settings(self, fragments: int) -> RunSettings:
        """Return the protocol's settings for a program's run. `fragments` is the number of messages in a download."""
        scales = self.scaling != "none"
        return RunSettings(
            samples_total=self.length,
            batch=1,  # so that a step counts as a sample
            average_momentum="auto",
            momentum=float(self.averages_momentum),  # the protocol asks only whether it is above 0
            is_interval_auto=True,
            are_blocks_auto=True,
            every_steps=INITIAL_EVERY_STEPS,
            blocks=INITIAL_BLOCKS,
            scales_rate=scales,
            counts_worth=scales,
            fragments=fragments,
        )


def canonical_json(shared: dict[str, Any]) -> bytes:
    """Serialise a table in the canonical form."""
    return json.dumps(shared, sort_keys=True, separators=(",", ":")).encode()


def hash_of(canonical: bytes) -> bytes:
    """Return the first 8 bytes of the SHA-256 of a canonical form."""
    return hashlib.sha256(canonical).digest()[:8]


def without_owner(canonical: bytes) -> bytes:
    """Remove the owner from a canonical form, so that it matches the original file that a joining node may have.

    Text that cannot be read is returned unchanged.
    """
    try:
        return canonical_json(parse_json(canonical) | {"owner": ""})
    except ValueError, TypeError:
        return canonical


def backbone_name_in(canonical: bytes) -> str:
    """Return the name of a canonical form's backbone; "" for none, and for text that cannot be read."""
    try:
        return str(parse_json(canonical)["model"]["backbone"])[:BACKBONE_CHARS_MAX]
    except ValueError, TypeError, KeyError:
        return ""
