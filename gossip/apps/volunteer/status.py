"""Formats the status of `gossip volunteer`, which donates spare compute to training runs, as text or JSON."""

from dataclasses import asdict, dataclass
from typing import Any, Literal

from gossip.util.units import format_bytes

# "looking" means searching for a run to join. "paused" means that the run's owner has paused it. "resting" means that
# this machine is waiting, because of its user's limits or before a retry.
State = Literal["looking", "joining", "training", "paused", "leaving", "resting", "over"]
MEGABYTE = 1e6


@dataclass(frozen=True, slots=True, kw_only=True)
class VolunteerStatus:
    """A snapshot of the volunteer's activity.

    `samples` counts the samples that this machine has trained on, and `exchanges` how often it has averaged weights
    with a peer. The byte counts cover the current month.
    """

    state: State = "looking"
    title: str = ""
    members: int = 0
    samples: int = 0
    exchanges: int = 0
    bytes_sent: int = 0
    bytes_received: int = 0
    why: str = ""  # the reason for a pause
    until: str = ""  # when the pause ends, such as "22:00" or "you plug it in"

    def line(self) -> str:
        """Format the status as one line. Numbers are rounded, so that the line rarely changes."""
        return "; ".join(
            part for part in (self._activity_text(), self._contribution_text(), self._traffic_text()) if part
        )

    def event(self) -> dict[str, Any]:
        return {"event": self.state} | {name: value for name, value in asdict(self).items() if name != "state"}

    def _activity_text(self) -> str:
        peers = self.members - 1
        match self.state:
            case "looking":
                return "searching for a run that this machine can help"
            case "joining":
                return f'joining "{self.title}"'
            case "training":
                return f'training "{self.title}" ' + (
                    f"with {format_rounded_count(peers, 'other')}" if peers > 0 else "alone"
                )
            case "paused":
                return f'waiting: the owner has paused "{self.title}"'
            case "leaving":
                return f"leaving: {self.why}"
            case "over":
                return f'"{self.title}" is over: thank you'
            case _:
                return f"paused until {self.until}: {self.why}"

    def _contribution_text(self) -> str:
        if not self.samples:
            return ""
        run_suffix = "" if self.state in ("training", "paused", "over") else f' to "{self.title}"'
        samples = format_rounded_count(self.samples, "sample")
        exchanges = format_rounded_count(self.exchanges, "exchange")
        return f"added {samples} and {exchanges}{run_suffix}"

    def _traffic_text(self) -> str:
        return (
            f"sent {format_bytes(round_to_two_digits(self.bytes_sent))} this month"
            if self.bytes_sent >= MEGABYTE
            else ""
        )


def round_to_two_digits(number: float) -> int:
    """Round to two significant digits, for example 47,950 to 48,000."""
    return round(float(f"{number:.2g}") if number >= 100 else number)


def format_rounded_count(number: int, noun: str) -> str:
    return f"{round_to_two_digits(number):,} {noun}{'' if number == 1 else 's'}"
