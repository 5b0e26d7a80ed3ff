"""Decides what a member is called, in its own log and by its peers."""

import os
import socket
from dataclasses import replace
from typing import NamedTuple

from gossip.errors import SpecError
from gossip.node.options import NodeOptions
from gossip.swarm.identity.person import chosen_name
from gossip.swarm.protocol.interface.messages import NAME_CHARS_MAX, is_name

NAME_VARIABLE = "GOSSIP_MEMBER_NAME"
UNNAMED = "node"  # a node of this name tells its peers only the name of the user's identity, if there is one


class Names(NamedTuple):
    """A member's name in its own log, and the one that it sends, which is "" for none."""

    logged: str
    sent: str


def member_names(given: str) -> Names:
    """Return the names of a node whose option `name` is `given`.

    Without that option, the name is GOSSIP_MEMBER_NAME, else that of the user's identity, else the host's.

    Raises:
        SpecError: If the variable is no valid name, or the identity file is unreadable.
    """
    if given:
        return Names(given, chosen_name(given))
    name = _name_in_environment() or chosen_name(host_name())
    return Names(name or UNNAMED, "" if name == UNNAMED else name)


def host_name() -> str:
    """Return this machine's name without its domain, which would tell peers where it is."""
    name = socket.gethostname()
    return (name if name.replace(".", "").isdigit() else name.partition(".")[0])[:NAME_CHARS_MAX]


def without_host_name[Options: NodeOptions](options: Options) -> Options:
    """Return the options of a member that sends only a name that its user has chosen. Raises SpecError."""
    return options if options.name or _name_in_environment() else replace(options, name=UNNAMED)


def _name_in_environment() -> str:
    name = os.environ.get(NAME_VARIABLE, "").strip()
    if not is_name(name):
        raise SpecError(f"{NAME_VARIABLE}={name!r:.80}: expected one line of up to {NAME_CHARS_MAX} characters")
    return name
