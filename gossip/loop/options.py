"""Defines `LoopOptions`. arguments.py builds them from the arguments of `join`."""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from gossip.loop.model.fingerprint import Fingerprint
from gossip.loop.saving.saved_member import SavedMember, SavedProgress
from gossip.node.machine import MachineSettings
from gossip.node.options import NodeOptions
from gossip.node.start import machine_settings
from gossip.rule import Rule


@dataclass(frozen=True, slots=True, kw_only=True)
class LoopOptions(NodeOptions):
    """The options of a node beside a user's own loop."""

    resume_from: SavedMember | None = None  # the saved member to resume as
    progress: SavedProgress | None = None  # the progress stored in the checkpoint that the model was loaded from
    rule: Rule = field(default_factory=Rule)
    fingerprint: Fingerprint = field(default_factory=Fingerprint)
    read_attachment: Callable[[int], bytes] = lambda number: b""  # see sync/attachments.py
    scales: bytes = b""  # the loop's learning rate before its first step, as in `Status.scales`
    samples: int = 0  # the size of the member's own training set; 0 if the user has not stated it
    expects_other_data: bool = False  # see protocol/missing_data.py
    on_departure: Callable[[], object] = lambda: None  # a job for when a member with non-IID data has gone
    program: dict[str, Any] = field(default_factory=dict)  # for run.json; see launch/program_notes.py

    @property
    def machine(self) -> MachineSettings:
        return machine_settings(self, MachineSettings(), joins=False)
