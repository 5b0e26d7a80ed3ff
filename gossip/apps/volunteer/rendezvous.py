"""Keeps a training within reach when the members in its ticket have gone: guests tell the directory where they are."""

from __future__ import annotations

import contextlib
import random
from dataclasses import replace
from pathlib import Path

from gossip.apps.directory.client import contacts, is_url
from gossip.apps.directory.contacts import Contact
from gossip.apps.directory.entry import sha256_of
from gossip.apps.volunteer.runs import Training
from gossip.errors import GossipError
from gossip.net.tickets import SEEDS_MAX, parse_ticket
from gossip.runs import RunFolder
from gossip.runs.swarmfile import read_swarm_file
from gossip.util.text import parse_json


def report(address: str, key: str, training: Training, run: Path) -> None:
    """Tell the directory where the node in `run` accepts connections, if it does. May wait long for the network."""
    with contextlib.suppress(GossipError, ValueError):  # plain files take no reports; a training needs no directory
        swarm = read_swarm_file(run)
        if swarm is not None and swarm.address:
            contacts(address, training.entry_id, key, [Contact(swarm.address, swarm.key)])


def by_other_members(address: str, key: str, training: Training) -> Training:
    """The training with a ticket that names members which have reported lately; unchanged where there are none."""
    try:
        found = contacts(address, training.entry_id, key) if is_url(address) else []
    except GossipError:
        return training
    doors = {bytes.fromhex(each.key): each.address for each in found}  # of a member that has moved, the latest
    if not doors:
        return training
    seeds = tuple((doors[member], member) for member in random.sample(list(doors), min(len(doors), SEEDS_MAX)))
    return replace(training, ticket=replace(parse_ticket(training.ticket), seeds=seeds).text())


def is_as_published(training: Training, run: Path) -> bool:
    """Whether a node has got the experiment that the owner signed: whoever lets it in could send another one."""
    if not training.experiment_sha256:
        return True
    try:
        return sha256_of(parse_json(RunFolder(run).experiment().canonical())) == training.experiment_sha256
    except GossipError:
        return True  # the node says itself what is wrong with its folder
