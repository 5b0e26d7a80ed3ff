"""Describes a cloud provider as a table of command templates for its command line tool.

Commands are written as they would be typed, without the tool's name. A template is split into arguments before its
placeholders are filled in, so a value that contains spaces stays one argument. The placeholders are:

    {swarm}      the label of everything that belongs to a deployment
    {name}       a machine's name
    {place} {type} {image}    zone or region, machine type and image, from the hostfile
    {image_project} {image_name}    the two parts of an image PROJECT/NAME
    {disk_gb}    the size of the boot disk; {root_device} is that disk's device name in the image
    {seconds}    a machine's maximum lifetime; {end} is the UTC time of day at which it expires
    {boot}       the file with the first-boot script; {public_key} is the file with the user's public ssh key
    {ports}      the port range that nodes listen on
    {ids}        the machines or requests that a command acts on, one argument each
"""

import re
import shlex
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True, slots=True)
class RentedMachine:
    """A machine that a cloud lists for a deployment."""

    name: str
    id: str  # the identifier that the delete command takes
    place: str  # zone or region
    address: str  # public IP address; "" while the machine has none
    is_running: bool  # False once it is stopped, or being deleted
    # Creation time in Unix seconds; needed only if the cloud has a `schedule_shutdown` command.
    created_at: float | None = None
    is_being_deleted: bool = False
    request_id: str = ""  # of the standing request that would replace the machine if it were deleted

    def can_start(self) -> bool:
        """Return whether the machine is stopped, or stopping, and keeps its disk."""
        return not (self.is_running or self.is_being_deleted)


@dataclass(frozen=True, slots=True)
class PreemptionEndpoint:
    """The metadata URL at which a cloud announces preemption, and the pattern of that announcement."""

    url: str
    pattern: str
    header: tuple[str, str] = ("", "")  # the name and value of an HTTP header that the request needs
    token_url: str = ""  # a PUT to this URL returns the token that the request to `url` needs


@dataclass(frozen=True, slots=True)
class Image:
    """An operating system image. All default images have Python 3.11 or later as `python3`."""

    name: str  # what `create` takes as {image}
    title: str  # for the user


@dataclass(frozen=True, slots=True)
class Gpus:
    """The NVIDIA GPUs of some machine types."""

    types: str  # pattern that matches the whole name of these types, in any case
    model: str
    count: int  # per machine; 0 if unknown, or only a part of a GPU
    image: Image | None  # an image whose driver runs these GPUs, if one is known

    def __str__(self) -> str:
        return f"{self.count} x {self.model}" if self.count else self.model


@dataclass(frozen=True, slots=True, kw_only=True)
class Cloud:
    """The command templates and error patterns of one cloud provider.

    Commands can be repeated safely: errors that match `already_exists_error` or `not_found_error` are ignored.
    """

    title: str
    cli: str  # the provider's command line tool, which the user installs and logs in to
    install_url: str  # where the user can download the tool
    place_term: str  # the provider's term for PLACE in a hostfile's CLOUD:PLACE, such as "zone" or "region"
    place_pattern: str  # pattern that every place of this cloud matches
    example_place: str  # a valid place, for error messages
    example_type: str
    show_account: str  # command that prints the active account or project as JSON
    switch_account_hint: str  # tells the user how to switch back to {account}
    image: str  # the default operating system image
    arm_image: str  # the default image for machine types with an ARM processor
    arm_types: str  # pattern that matches the machine types with an ARM processor
    gpus: tuple[Gpus, ...]  # the first entry that matches a machine type applies
    other_accelerator_types: str  # pattern that matches the machine types with accelerators that are not NVIDIA's
    spot_only_types: str = r"(?!)"  # pattern that matches the machine types that are not rented on demand
    reserved_types: str = r"(?!)"  # and those that need a reservation, which gossip cannot use
    hours_max: float = 720.0  # the longest allowed rental

    # Commands that set up the firewall of a zone or region. Commands with {ports} are skipped if the nodes need no open
    # port.
    setup: tuple[str, ...]
    create: str  # command that creates one machine
    spot: str  # appended directly to `create` for a spot machine
    disk: str  # appended to `create` to set the size of the boot disk
    gpu_options: str = ""  # appended to `create` for a machine whose GPUs are used
    # Returns {root_device} for an image. Its second argument runs a command, and returns the parsed output.
    find_root_device: Callable[[str, Callable[[str], Any]], str] = lambda image, ask: ""
    schedule_shutdown: str = ""  # sets or changes the shutdown time of an existing machine, if `create` cannot set it
    # Deletes {name} if `create` or `schedule_shutdown` has failed; needed only with `schedule_shutdown`.
    delete_by_name: str = ""
    list: str  # command that lists the deployment's machines as JSON
    # Pattern of the warning that the output of `list` is incomplete. The default never matches.
    partial_listing_warning: str = r"(?!)"
    parse_machines: Callable[[Any], Iterable[RentedMachine]]  # parses the JSON output of the `list` command
    start: str  # command that starts the stopped machines {ids}
    stop: str  # command that stops the machines {ids}, so that only their disks are billed
    limit_run_time: str = ""  # has the stopped machine {name} stop again {seconds} after its start, or at {end}
    # Pattern of the machine types with scratch disks, and what `create` and `limit_run_time` need to stop these types.
    scratch_disk_types: str = r"(?!)"
    scratch_disk_options: str = ""
    # Returns the approximate monthly price, in US dollars, of a stopped machine with a disk of so many GB; 0 is the
    # default image's size. These are list prices for the USA, and other regions cost somewhat more.
    stopped_price: Callable[[int], float]
    # For a cloud whose spot machines have standing requests: the commands that list a deployment's requests as JSON
    # pairs of request and machine, and that cancel the requests {ids}.
    list_requests: str = ""
    cancel_requests: str = ""
    delete: str  # command that deletes the machines {ids}
    teardown: tuple[str, ...]  # commands that undo `setup` once no machine is left in a zone or region
    price: str = ""  # command that prints the hourly price; "" if the provider has no such command
    parse_price: Callable[[Any], float] = float  # extracts the hourly price from the JSON output of `price`

    already_exists_error: str  # pattern of the error that something exists already
    # Pattern of "not found" for a machine, firewall rule or group; must not match a missing project.
    not_found_error: str
    errors: tuple[tuple[str, str, str], ...]  # (pattern, code, message); {detail} is the provider's error text
    preemption_notice: PreemptionEndpoint
    # Whether machines should power themselves off. True only if the cloud then bills nothing but their disks.
    powers_off: bool
    expiry_note: str  # tells the user when a machine is stopped

    def gpus_of(self, machine_type: str) -> Gpus | None:
        """Return the NVIDIA GPUs of a machine type, or None if it has none."""
        return next((gpus for gpus in self.gpus if re.fullmatch(gpus.types, machine_type, re.IGNORECASE)), None)

    def stop_options(self, machine_type: str) -> str:
        """Return the options without which a time limit could not stop a machine of this type."""
        return self.scratch_disk_options if re.match(self.scratch_disk_types, machine_type) else ""

    def limit_command(self, machine_type: str) -> str:
        """Return `limit_run_time` for a machine of this type, or "" if machines limit their run time themselves."""
        return self.limit_run_time and f"{self.limit_run_time} {self.stop_options(machine_type)}"


def build_command(cloud: Cloud, command: str, values: Mapping[str, str], ids: Sequence[str] = ()) -> list[str]:
    """Fill in a command template with `values` and the machine `ids`, and return the tool's name and its arguments."""
    argv = [cloud.cli]
    for word in shlex.split(command):
        argv += ids if word == "{ids}" else [word.format_map(values)]
    return argv
