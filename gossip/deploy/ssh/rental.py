"""Parses the hostfile lines that request machines from a cloud or jobs from a cluster's queue."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence

import msgspec

from gossip.deploy.clouds import CLOUDS
from gossip.errors import SpecError

HOURS_MAX = 720.0
# Options of each batch system, besides count, hours and the general host options. cpus and ppn are synonyms.
QUEUES = {
    "slurm": ("partition", "cpus", "mem", "account", "qos", "constraint"),
    "pbs": ("queue", "ppn", "cpus", "mem", "account"),
}
CLOUD_WORDS = ("type", "hours", "image")
OWN_WORDS = {"count", *CLOUD_WORDS}.union(*QUEUES.values())  # options only for clouds and queues
FLAGS = ("spot", "closed")
# The general host options that cloud and queue lines also accept.
USUAL_OF_CLOUDS = ("slots", "python", "price")
USUAL_OF_QUEUES = ("port", "listen", "advertise", "python", "price")

_WORD = re.compile(r"[A-Za-z0-9][A-Za-z0-9._:/+@&|-]{0,120}", re.ASCII)


class Rental(msgspec.Struct, frozen=True, kw_only=True):
    """A machine to rent from a cloud."""

    cloud: str  # a key of CLOUDS
    place: str  # the cloud's name of a zone or region
    type: str  # the cloud's name of a kind of machine
    hours: float  # the machine shuts down after this many hours
    spot: bool = False  # cheaper, but may be preempted
    closed: bool = False  # no port is opened: its nodes dial others
    image: str = ""  # "" takes Debian


class Queue(msgspec.Struct, frozen=True, kw_only=True):
    """A cluster's batch system. Each node of such a host is a job; the host is the login node."""

    system: str  # a key of QUEUES
    cpus: int = 1  # for each node
    hours: float = 0.0  # time limit of a job; 0 leaves it to the queue
    options: dict[str, str] = {}  # partition, account ..., by their names in the hostfile


def words_for(kind: str) -> list[str]:
    """Return the options, as "NAME=" or a flag, that a line for this cloud or batch system accepts."""
    if kind in QUEUES:
        return [f"{name}=" for name in ("count", "hours", *QUEUES[kind], *USUAL_OF_QUEUES)]
    return [*(f"{name}=" for name in ("count", *CLOUD_WORDS)), *FLAGS, *(f"{name}=" for name in USUAL_OF_CLOUDS)]


def split(kind: str, words: Sequence[str], where: str) -> tuple[dict[str, str], list[str]]:
    """Separate the options of a cloud or queue line from the general host options.

    Returns:
        The provider's options by name, with "yes" for a flag, and the remaining NAME=VALUE words.

    Raises:
        SpecError: If an option is unknown or repeated.
    """
    own: dict[str, str] = {}
    others = []
    for word in words:
        name, equals, value = word.partition("=")
        name = name.lower()
        if name + equals not in words_for(kind):
            is_place = kind in CLOUDS and not equals
            advice = f"; a {CLOUDS[kind].place} is one word, like {CLOUDS[kind].example}" if is_place else ""
            raise SpecError(f"{where}: {word!r}: a line with {kind}: takes {' '.join(words_for(kind))}{advice}")
        if name not in OWN_WORDS and name not in FLAGS:
            others.append(word)
        elif name in own:
            raise SpecError(f"{where}: {name} is given twice; keep one")
        else:
            own[name] = value.strip("\"'") if equals else "yes"
    return own, others


def read_rental(cloud: str, place: str, own: Mapping[str, str], where: str) -> Rental:
    """Build a `Rental` from the options of a cloud line. Raises SpecError if one is missing or invalid."""
    if not re.fullmatch(CLOUDS[cloud].places, place.lower(), re.ASCII):
        raise SpecError(f"{where}: {cloud}:{place}: expected a {CLOUDS[cloud].place}, like {CLOUDS[cloud].example}")
    for name, why in (
        ("type", f"which machine, like type={CLOUDS[cloud].example_type}"),
        ("hours", "after how many hours each machine ends itself, like hours=6"),
    ):
        if name not in own:
            raise SpecError(f"{where}: {cloud}:{place} has no {name}=: say {why}")
    return Rental(
        cloud=cloud,
        place=place.lower(),
        type=_word("type", own["type"], where),
        hours=_hours(own["hours"], CLOUDS[cloud].hours_max, where),
        spot="spot" in own,
        closed="closed" in own,
        image=_word("image", own["image"], where) if own.get("image") else "",
    )


def read_queue(system: str, own: Mapping[str, str], where: str) -> Queue:
    """Build a `Queue` from the options of a Slurm or PBS line. Raises SpecError if one is invalid."""
    if "cpus" in own and "ppn" in own:
        raise SpecError(f"{where}: cpus= and ppn= say the same; keep one")
    options = {name: _word(name, value, where) for name, value in own.items() if name not in ("hours", "cpus", "ppn")}
    cpus = own.get("cpus") or own.get("ppn") or "1"
    hours = _hours(own["hours"], HOURS_MAX, where) if "hours" in own else 0.0
    return Queue(system=system, cpus=whole("cpus", cpus, 1_024, where), hours=hours, options=options)


def _word(name: str, value: str, where: str) -> str:
    if not _WORD.fullmatch(value):
        raise SpecError(f"{where}: {name}={value}: expected one word of letters, digits and . _ : / -")
    return value


def _hours(text: str, most: float, where: str) -> float:
    if not re.fullmatch(r"[0-9]{1,6}([.][0-9]{1,6})?", text) or not 0 < float(text) <= most:
        raise SpecError(f"{where}: hours={text}: expected a number above 0, at most {most:g}")
    return float(text)


def whole(name: str, text: str, most: int, where: str) -> int:
    """Parse the value of the option `name` as an integer from 1 to `maximum`. Raises SpecError."""
    if not re.fullmatch(r"[0-9]{1,6}", text) or not 1 <= int(text) <= most:
        raise SpecError(f"{where}: {name}={text}: expected a whole number from 1 to {most}")
    return int(text)
