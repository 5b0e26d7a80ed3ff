"""Consoles for programs: they print nothing, and report progress to a function."""

from __future__ import annotations

import io
from collections.abc import Callable
from dataclasses import dataclass, field

from rich.console import Console

from gossip.ui.console import SwarmConsole
from gossip.ui.simulation_console import LoopsView, SimulationConsole


@dataclass(frozen=True, slots=True)
class Progress:
    """The progress of a swarm. As a string it is one line for a person."""

    share: float  # of the run, 0 to 1
    accuracy: float | None  # the worst training node's, on a part of the held-out samples; None before any evaluation
    text: str = field(repr=False)
    is_local: bool = False  # the accuracy is that of members' own copies on their own samples, not the common model's
    loss: float | None = None  # the worst member's on held-out samples, in `gossip.torch.simulate`

    def __str__(self) -> str:
        return self.text


OnProgress = Callable[[Progress], object]


class Listener(SwarmConsole):
    """The console of a swarm on this machine. Calls on_progress about once a second."""

    line_every_s = 1.0

    def __init__(self, title: str, on_progress: OnProgress | None) -> None:
        # Without these options rich would treat Jupyter as a terminal, and take over the notebook's output.
        super().__init__(title, Console(file=io.StringIO(), force_jupyter=False, force_terminal=False))
        self._on_progress = on_progress

    def say(self, line: str) -> None:
        """Nothing: lines for people are not reported."""

    def show(self) -> None:
        if self._on_progress is not None:
            view = self.view
            text = self.line().strip()
            self._on_progress(Progress(view.progress, view.accuracy_min, text, view.is_of_own_copies, view.loss_max))


class MemberListener(Listener):
    """The same for one member of a swarm. on_ticket: called with what others need to join."""

    def __init__(
        self, title: str, on_progress: OnProgress | None, on_ticket: Callable[[str], object] = lambda text: None
    ) -> None:
        super().__init__(title, on_progress)
        self._on_ticket = on_ticket

    def on_ticket(self, ticket: str) -> None:
        self._on_ticket(ticket)


class SimulationListener(Listener, SimulationConsole):
    """The same for a simulated swarm, with its virtual time."""


class LoopsListener(SimulationListener):
    """The same for simulated loops of a user."""

    view_of = LoopsView
