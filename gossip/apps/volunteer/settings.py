"""A volunteer's settings: read from options, and saved for the service that --install creates."""

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

from gossip.apps.volunteer.hours import parse_hours
from gossip.apps.volunteer.pause_policy import Limits
from gossip.apps.volunteer.traffic import CAP_MIN, parse_traffic_cap
from gossip.errors import SpecError, writing_to
from gossip.platforms.folders import user_state
from gossip.swarm.net.addresses import ENDPOINT_EXPECTED, NONE, is_listenable, normalise_endpoint
from gossip.util.git_ignore import write_secret_file
from gossip.util.strict_json import strict_json
from gossip.util.units import SHARE_EXPECTED, format_bytes, parse_percentage

SETTINGS_FILE = "settings.json"


def state_folder() -> Path:
    """Return the folder that holds the volunteer's runs, traffic counts and settings."""
    return user_state() / "volunteer"


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """The command-line options as typed. Omitted options are empty."""

    address: str
    key: str = ""  # the access key of a private listing of runs
    when: str = ""  # "idle" trains only while nobody uses the machine
    cpu: str = ""  # the percentage of the cores to use
    traffic: str = ""
    hours: str = ""
    listen: str = ""
    priority: str = ""
    meet: Sequence[str] = ()  # the addresses of meeting points, which connect nodes behind routers
    open_port: bool = False

    def node_options(self) -> tuple[str, ...]:
        """Return the options to pass on to `gossip node`."""
        options: list[str] = []
        if self.listen:
            options += ["--listen", self.listen]
        if self.open_port:
            options.append("--open-port")
        for point in self.meet:
            options += ["--meet", point]
        return tuple(options)

    def limits(self) -> Limits:
        """Validate the options and convert them to limits. Raises SpecError, which names the invalid option."""
        try:
            name = "--cpu"  # the option being validated, which prefixes the error message
            share = parse_percentage(self.cpu) if self.cpu else 1.0
            if not share:
                raise SpecError(f"{self.cpu!r}: expected {SHARE_EXPECTED}, and more than 0")
            name = "--traffic"
            traffic = parse_traffic_cap(self.traffic) if self.traffic else None
            if traffic is not None and traffic.bytes < CAP_MIN:
                raise SpecError(
                    f"{self.traffic!r}: the first download can exceed that; expected {format_bytes(CAP_MIN)} at least"
                )
            name = "--listen"
            if self.listen and not is_listenable(self.listen):
                raise SpecError(f'{self.listen!r}: expected "none" or {ENDPOINT_EXPECTED}')
            if normalise_endpoint(self.listen) == NONE and (self.open_port or set(self.meet) - {NONE}):
                raise SpecError("none: --meet and --open-port need a node that listens; leave one of them out")
            name = "--hours"
            hours = parse_hours(self.hours) if self.hours else None
        except SpecError as error:
            raise SpecError(f"{name} {error}") from error
        return Limits(only_idle=self.when == "idle", share=share, traffic=traffic, hours=hours)

    def save(self, folder: Path) -> None:
        """Save the settings, readable only by the user because a ticket is a secret. Raises SpecError on failure."""
        path = folder / SETTINGS_FILE
        with writing_to(path, "make room there"):
            write_secret_file(path, strict_json(asdict(self), indent=1).encode())


def load_volunteer_settings(folder: Path) -> Settings:
    """Load the saved settings. Raises SpecError if they are missing or unreadable."""
    try:
        return Settings(**json.loads((folder / SETTINGS_FILE).read_text(encoding="utf-8")))
    except FileNotFoundError as error:
        raise SpecError("expected the address of a directory of runs, https://..., or a ticket") from error
    except (OSError, ValueError, TypeError) as error:
        raise SpecError(
            f"{folder / SETTINGS_FILE}: cannot be read; run gossip volunteer ADDRESS --install again"
        ) from error


def forget_settings(folder: Path) -> None:
    (folder / SETTINGS_FILE).unlink(missing_ok=True)
