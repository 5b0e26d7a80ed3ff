"""Shows the user of a training loop those events of its node that call for attention."""

from __future__ import annotations

from collections.abc import Callable

from gossip.history import accepted_again_line, finding_line
from gossip.observe import Event, Silent


class Notices(Silent):
    """A console that passes a line for each finding to `notify`."""

    def __init__(self, notify: Callable[[str], object]) -> None:
        self._notify = notify

    def on_event(self, event: Event) -> None:
        if event["event"] == "finding":
            self._notify(finding_line(event))
        elif event["event"] == "accepted_again":
            self._notify(accepted_again_line(event))
