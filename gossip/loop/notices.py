"""Shows the user of a training loop the swarm's events that need attention."""

from collections.abc import Callable

from gossip.node.history import Event, accepted_again_line, finding_line
from gossip.node.observe import Silent


class Notices(Silent):
    """An event handler that calls `notify` with a line of text for each such event."""

    def __init__(self, notify: Callable[[str], object]) -> None:
        self._notify = notify

    def on_event(self, event: Event) -> None:
        if event["event"] == "finding":
            self._notify(finding_line(event))
        elif event["event"] == "accepted_again":
            self._notify(accepted_again_line(event))
        elif event["event"] == "waiting_for_second":
            self._notify(
                f"waiting up to {event['left_s']} s for a second member, because a model that begins on one member's "
                "data learns the others' badly"
            )
        elif event["event"] == "waiting_for_return":
            self._notify(
                f"waiting up to {event['left_s'] / 60:.0f} minutes for {event['missing']} of the members to return, "
                "because the model would forget their data"
            )
        elif event["event"] == "partition_suspected" and event["alive"] > 1:
            self._notify(
                f"{event['lost']} members have vanished at once, so the network may have split. The {event['alive']} "
                "on this side train on, and keep trying to reach them"
            )
        elif event["event"] == "mean_leaves_out":
            self._notify(
                f"the final mean leaves out the model of member {event['peer']}, which is far from the others'"
            )
