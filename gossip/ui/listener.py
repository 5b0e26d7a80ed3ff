"""Consoles for the Python API. They print nothing, and report progress to a callback."""

import io
from collections.abc import Callable
from dataclasses import dataclass, field

from rich.console import Console

from gossip.ui.console import SwarmConsole
from gossip.ui.simulation_console import LoopsView, SimulationConsole


@dataclass(frozen=True, slots=True)
class Progress:
    """The progress of a swarm. `str()` formats it as one line."""

    share: float  # the completed fraction of the run, 0 to 1
    # The lowest accuracy of any training node on a held-out subset, or None before the first evaluation.
    accuracy: float | None
    text: str = field(repr=False)
    # True if each member evaluated its own model on its own samples, instead of the members' averaged model.
    is_local: bool = False
    loss: float | None = None  # the highest held-out loss of any member; only in `gossip.torch.simulate`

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
        """Do nothing, because text messages are not passed to the callback."""

    def show(self) -> None:
        if self._on_progress is not None:
            view = self.view
            text = self.line().strip()
            self._on_progress(
                Progress(view.progress, view.accuracy_min, text, view.has_local_accuracies, view.loss_max)
            )


class MemberListener(Listener):
    """The listener for a single member. Calls `on_ticket` with the ticket that others need to join."""

    def __init__(
        self, title: str, on_progress: OnProgress | None, on_ticket: Callable[[str], object] = lambda text: None
    ) -> None:
        super().__init__(title, on_progress)
        self._on_ticket = on_ticket

    def on_ticket(self, ticket: str) -> None:
        self._on_ticket(ticket)


class SimulationListener(Listener, SimulationConsole):
    """The listener for a simulated swarm, which also reports the virtual time."""


class LoopsListener(SimulationListener):
    """The listener for a simulation of users' training loops."""

    view_class = LoopsView
