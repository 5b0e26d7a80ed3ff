"""Parses the hostfile lines that request machines from a cloud or jobs from a cluster's queue."""

import re
from collections.abc import Mapping, Sequence

import msgspec

from gossip.deploy.clouds import CLOUDS, Gpus
from gossip.errors import SpecError

HOURS_MAX = 720.0
DISK_GB_MAX = 4_095  # the largest boot disk on Azure
GPUS_MAX = 64  # of one job
# Options of each batch system, besides count, hours and the general host options. cpus and ppn are synonyms.
QUEUES = {
    "slurm": ("partition", "cpus", "gpus", "mem", "account", "qos", "constraint"),
    "pbs": ("queue", "ppn", "cpus", "gpus", "mem", "account"),
}
CLOUD_OPTIONS = ("type", "hours", "image", "disk")
PROVIDER_OPTIONS = {"count", *CLOUD_OPTIONS}.union(*QUEUES.values())  # options only for clouds and queues
FLAGS = ("spot", "closed")  # cloud options without a value; see `Rental`
# The general host options that cloud and queue lines also accept.
CLOUD_HOST_OPTIONS = ("slots", "python", "price")
QUEUE_HOST_OPTIONS = ("port", "listen", "advertise", "python", "price")

_WORD = re.compile(r"[A-Za-z0-9][A-Za-z0-9._:/+@&|-]{0,120}", re.ASCII)


class Rental(msgspec.Struct, frozen=True, kw_only=True):
    """A machine to rent from a cloud."""

    cloud: str  # a key of CLOUDS
    place: str  # the cloud's name of a zone or region
    type: str  # the cloud's name of a kind of machine
    hours: float  # the machine shuts down after this many hours
    spot: bool = False  # cheaper, but may be preempted
    closed: bool = False  # open no firewall port for the nodes; they make only outgoing connections
    image: str = ""  # the operating system image; "" selects Debian, or one with a driver for the type's GPUs
    disk_gb: int = 0  # the size of the boot disk; 0 chooses it by what the machine runs

    @property
    def gpus(self) -> Gpus | None:
        """The machine's NVIDIA GPUs, if it has any."""
        return CLOUDS[self.cloud].gpus_of(self.type)

    @property
    def has_gpus(self) -> bool:
        """Whether the machine has NVIDIA GPUs."""
        return self.gpus is not None


class Queue(msgspec.Struct, frozen=True, kw_only=True):
    """The settings for a cluster's batch system.

    The host is the cluster's login machine. It submits one batch job for each training process.
    """

    system: str  # a key of QUEUES
    cpus: int = 1  # CPUs per job
    hours: float = 0.0  # time limit of a job; 0 uses the queue's default
    options: dict[str, str] = {}  # other hostfile options, such as partition, account and gpus


def allowed_options(kind: str) -> list[str]:
    """Return the options, as "NAME=" or a flag, that a line for this cloud or batch system accepts."""
    if kind in QUEUES:
        return [f"{name}=" for name in ("count", "hours", *QUEUES[kind], *QUEUE_HOST_OPTIONS)]
    return [*(f"{name}=" for name in ("count", *CLOUD_OPTIONS)), *FLAGS, *(f"{name}=" for name in CLOUD_HOST_OPTIONS)]


def split_options(kind: str, words: Sequence[str], location: str) -> tuple[dict[str, str], list[str]]:
    """Separate the options of a cloud or queue line from the general host options.

    Returns:
        The provider's options by name, with "yes" for a flag, and the remaining NAME=VALUE words.

    Raises:
        SpecError: If an option is unknown or repeated.
    """
    provider_options: dict[str, str] = {}
    host_options = []
    for word in words:
        name, equals, value = word.partition("=")
        name = name.lower()
        if name + equals not in allowed_options(kind):
            # An unknown bare word may be the second half of a zone or region that was typed with a space.
            may_be_part_of_place = kind in CLOUDS and not equals
            advice = (
                f"; a {CLOUDS[kind].place_term} is one word, like {CLOUDS[kind].example_place}"
                if may_be_part_of_place
                else ""
            )
            raise SpecError(
                f"{location}: {word!r}: a line with {kind}: takes {' '.join(allowed_options(kind))}{advice}"
            )
        if name not in PROVIDER_OPTIONS and name not in FLAGS:
            host_options.append(word)
        elif name in provider_options:
            raise SpecError(f"{location}: {name} is given twice; keep one")
        else:
            provider_options[name] = value.strip("\"'") if equals else "yes"
    return provider_options, host_options


def read_rental(cloud: str, place: str, provider_options: Mapping[str, str], location: str) -> Rental:
    """Build a `Rental` from the options of a cloud line. Raises SpecError if one is missing or invalid."""
    if not re.fullmatch(CLOUDS[cloud].place_pattern, place.lower(), re.ASCII):
        raise SpecError(
            f"{location}: {cloud}:{place}: expected a {CLOUDS[cloud].place_term}, like {CLOUDS[cloud].example_place}"
        )
    for name, hint in (
        ("type", f"which machine, like type={CLOUDS[cloud].example_type}"),
        ("hours", "after how many hours each machine shuts down, like hours=6"),
    ):
        if name not in provider_options:
            raise SpecError(f"{location}: {cloud}:{place} has no {name}=: say {hint}")
    machine_type, title = provider_options["type"], CLOUDS[cloud].title
    if re.match(CLOUDS[cloud].reserved_types, machine_type):
        raise SpecError(
            f"{location}: type={machine_type}: {title} has these only by reservation; create the machines yourself, "
            "and list their addresses"
        )
    if re.match(CLOUDS[cloud].spot_only_types, machine_type) and "spot" not in provider_options:
        raise SpecError(f"{location}: type={machine_type}: {title} does not rent these on demand; add spot to the line")
    disk = re.sub(r"(?i)(?<=[0-9])GB?$", "", provider_options.get("disk", ""))
    return Rental(
        cloud=cloud,
        place=place.lower(),
        type=_parse_word("type", provider_options["type"], location),
        hours=_parse_hours(provider_options["hours"], CLOUDS[cloud].hours_max, location),
        spot="spot" in provider_options,
        closed="closed" in provider_options,
        image=_parse_word("image", provider_options["image"], location) if provider_options.get("image") else "",
        disk_gb=parse_positive_int("disk", disk, DISK_GB_MAX, location) if "disk" in provider_options else 0,
    )


def read_queue(system: str, provider_options: Mapping[str, str], location: str) -> Queue:
    """Build a `Queue` from the options of a Slurm or PBS line. Raises SpecError if one is invalid."""
    if "cpus" in provider_options and "ppn" in provider_options:
        raise SpecError(f"{location}: cpus= and ppn= are synonyms; keep one")
    options = {
        name: _parse_word(name, value, location)
        for name, value in provider_options.items()
        if name not in ("hours", "cpus", "ppn")
    }
    if "gpus" in options:
        _check_gpus(system, options["gpus"], location)
    cpus = provider_options.get("cpus") or provider_options.get("ppn") or "1"
    hours = _parse_hours(provider_options["hours"], HOURS_MAX, location) if "hours" in provider_options else 0.0
    return Queue(system=system, cpus=parse_positive_int("cpus", cpus, 1_024, location), hours=hours, options=options)


def _check_gpus(system: str, text: str, location: str) -> None:
    """Raise SpecError unless `text` is a number of GPUs, which Slurm also takes as TYPE:N."""
    match = re.fullmatch(r"([\w.-]+:)?([1-9][0-9]*)", text)
    if match is None or int(match[2]) > GPUS_MAX:
        with_type = ", or a type and a number, like gpus=a100:1" if system == "slurm" else ""
        raise SpecError(f"{location}: gpus={text}: expected the GPUs of each job, from 1 to {GPUS_MAX}{with_type}")
    if match[1] and system == "pbs":
        raise SpecError(
            f"{location}: gpus={text}: PBS has no standard name for a type of GPU; write gpus={match[2]}, and choose "
            "the type with queue="
        )


def _parse_word(name: str, value: str, location: str) -> str:
    if not _WORD.fullmatch(value):
        raise SpecError(f"{location}: {name}={value}: expected one word of letters, digits and . _ : / -")
    return value


def _parse_hours(text: str, maximum: float, location: str) -> float:
    if not re.fullmatch(r"[0-9]{1,6}([.][0-9]{1,6})?", text) or not 0 < float(text) <= maximum:
        raise SpecError(f"{location}: hours={text}: expected a number above 0, at most {maximum:g}")
    return float(text)


def parse_positive_int(name: str, text: str, maximum: int, location: str) -> int:
    """Parse the value of the option `name` as an integer from 1 to `maximum`. Raises SpecError."""
    if not re.fullmatch(r"[0-9]{1,6}", text) or not 1 <= int(text) <= maximum:
        raise SpecError(f"{location}: {name}={text}: expected a whole number from 1 to {maximum}")
    return int(text)
