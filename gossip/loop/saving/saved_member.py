"""Saves and loads the state with which a member rejoins its swarm. It is stored beside the user's checkpoint.

The saved state includes secret keys, so only the file's owner may read it. The model and the optimizer are in the
user's own file.
"""

import warnings
from pathlib import Path
from typing import Annotated, Any

import msgspec

from gossip.errors import SpecError
from gossip.node.swarmfile import SwarmFile, read_swarm_file
from gossip.rule import Layout
from gossip.swarm.description import RunDescription
from gossip.swarm.mixing.config import DEFAULT_POLICY
from gossip.swarm.mixing.policy import ExchangePolicy
from gossip.swarm.protocol.resume_state import model_samples
from gossip.util.git_ignore import write_secret_file
from gossip.util.text import decode

FORMAT = 1
MEMBER_SUFFIX = ".member"  # appended to a checkpoint's file name, to name the identity file

Mask = Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{1,128}\Z")]  # a bit mask in hex; see frozen_part.py


class SavedMember(msgspec.Struct, frozen=True, kw_only=True):
    """A member of a swarm at the time of a checkpoint. Keys are hex text."""

    format: int = FORMAT
    node_key: str  # secret: anyone who has it can impersonate this member
    # Secret: signs commands such as pause and stop. Only the member that started the swarm has this key.
    owner_key: str = ""
    swarm: SwarmFile
    experiment: str  # the run's description, in its canonical form
    steps: int
    notes: dict[str, Any]  # the protocol's state, such as counters and progress
    folder: str  # the run folder
    port: int = 0  # the port that peers dial
    policy: dict[str, Any] = {}  # the averaging algorithm's state, from `ExchangePolicy.state`
    unfrozen: Mask = "0"  # the tensors that have been unfrozen since the run began

    @property
    def description(self) -> RunDescription:
        """The description of its run. Raises SpecError."""
        return RunDescription.read(self.experiment.encode(), "the saved member's run")

    @property
    def model_samples(self) -> float:
        """How far its weights have come, in the recipe's steps."""
        return model_samples(self.notes, self.steps)

    def write(self, path: Path) -> None:
        """Write this member as JSON, readable only by the file's owner, and ignored by git. Raises OSError."""
        write_secret_file(path, msgspec.json.encode(self), f"*{MEMBER_SUFFIX}" if path.suffix == MEMBER_SUFFIX else "")

    def current_swarm_file(self, folder: Path) -> SwarmFile | None:
        """Read the run folder's swarm.json, whose list of members may be newer than the checkpoint's.

        Returns None if the file is missing or belongs to another swarm.
        """
        swarm = read_swarm_file(folder) if (folder / "run.json").exists() else None
        if swarm is None or swarm.key != self.swarm.key:
            return None
        return msgspec.structs.replace(swarm, incarnation=max(swarm.incarnation, self.swarm.incarnation))


class SavedProgress(msgspec.Struct, frozen=True, kw_only=True):
    """The training progress of a SavedMember.

    It has no secrets, because it goes into checkpoints that may be shared.
    """

    swarm_id: str
    total_steps: int  # the run's length when the swarm was started
    steps: int
    notes: dict[str, Any]
    unfrozen: Mask = "0"

    @classmethod
    def of(cls, member: SavedMember) -> SavedProgress:
        """Extract the progress from a saved member, without its record of each peer's contributed work ("vouched")."""
        return cls(
            swarm_id=member.swarm.swarm_id,
            total_steps=member.description.length,
            steps=member.steps,
            notes={name: value for name, value in member.notes.items() if name != "vouched"},
            unfrozen=member.unfrozen,
        )

    @classmethod
    def from_text(cls, text: str) -> SavedProgress | None:
        """Parse the JSON that `text()` returns. Warns and returns None if it is damaged."""
        try:
            return msgspec.json.decode(text, type=cls)
        except (TypeError, ValueError) as error:
            warnings.warn(f"the swarm's progress in this checkpoint is damaged ({error}), and is ignored", stacklevel=2)
            return None

    def text(self) -> str:
        """Serialise the progress as JSON."""
        return msgspec.json.encode(self).decode()

    def applied_to(self, member: SavedMember) -> SavedMember:
        """Return `member` with this progress, or unchanged if it belongs to another swarm."""
        if member.swarm.swarm_id != self.swarm_id:
            return member
        unfrozen = f"{int(member.unfrozen, 16) | int(self.unfrozen, 16):x}"
        return msgspec.structs.replace(member, steps=self.steps, notes=self.notes, unfrozen=unfrozen)

    def for_new_swarm(self, description: RunDescription) -> SavedProgress | None:
        """Return this progress for use in a new swarm, or None if the new run has fewer steps.

        The old swarm's commands and its counts of members are reset.
        """
        if description.length < self.total_steps:
            return None
        return msgspec.structs.replace(self, notes=self.notes | {"commands": {}, "company": 0, "non_iid_members": 0})


def read_saved_member(path: Path) -> SavedMember:
    """Read a file that `SavedMember.write` wrote.

    Raises:
        SpecError: If the file is unreadable, damaged, or in another format.
    """
    try:
        member = msgspec.json.decode(decode(path.read_bytes()), type=SavedMember)
        ExchangePolicy(Layout(1), DEFAULT_POLICY).restore(member.policy)  # validates the policy's state
        model_samples(member.notes, member.steps)
    except OSError as error:
        raise SpecError(f"{path}: cannot be read ({error.strerror})") from error
    except (KeyError, TypeError, ValueError, RecursionError) as error:
        raise SpecError(f"{path}: damaged ({error}); join with a ticket instead of this file") from error
    if member.format != FORMAT:
        raise SpecError(
            f"{path}: has format {member.format}, expected {FORMAT}; use the version of gossip that wrote it"
        )
    return member
