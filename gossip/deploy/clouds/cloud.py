"""What renting machines needs to know of a cloud: a table of the words that its own command line program takes.

Commands are written as they would be typed, without the program's name. Placeholders are filled in word by word, so a
value never becomes a second word:

    {swarm}      the label of everything that belongs to a deployment
    {name}       a machine's name
    {place} {type} {image}    what the hostfile says; {image_project} and {image_name}: an image PROJECT/NAME in two
    {seconds}    the longest a machine may live; {end} the time of day, in UTC, at which that is over
    {boot}       the file with what a machine does at its first start; {public_key} the file with its owner's key
    {ports}      the range that nodes listen on
    {ids}        machines to delete; becomes as many words
"""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True, slots=True)
class RentedMachine:
    """A machine that a cloud lists for a deployment."""

    name: str
    id: str  # what the cloud's command to delete it takes
    place: str
    address: str  # the public one; "" while it has none
    runs: bool  # False once it is stopped, or being deleted
    made_at: float | None = None  # in unix seconds; needed only where the cloud has a `limit`


@dataclass(frozen=True, slots=True)
class Notice:
    """Where a machine is told that it will be taken away, and by which words."""

    url: str
    pattern: str
    header: tuple[str, str] = ("", "")
    token_url: str = ""  # gives, to a PUT, the token that the other request has to show


@dataclass(frozen=True, slots=True, kw_only=True)
class Cloud:
    """One cloud. Its commands may be given again: what exists already, or is gone already, is no error."""

    title: str
    program: str  # the user's own, logged in by the user
    install: str  # where the program comes from
    place: str  # what the word behind the colon is called there
    places: str  # pattern that every place of this cloud matches
    example: str
    example_type: str
    account: str  # prints, as JSON, in which account or project the program works
    choose: str  # how one goes back to {account}
    image: str
    arm_image: str
    arm_types: str  # pattern of the types with an ARM processor
    hours_max: float = 720.0

    open: tuple[str, ...]  # before the first machine of a place; those with {ports} are left out where none is to open
    create: str
    spot: str  # added to `create` for a machine that may be taken away
    limit: str = ""  # orders the end of a machine that is there, where `create` cannot; given again, it changes it
    undo: str = ""  # goes with `limit`: deletes {name}, where one of the two orders failed
    list: str
    partial: str = r"(?!)"  # pattern of the warning that `list` has left some out
    machines: Callable[[Any], Iterable[RentedMachine]]  # reads what `list` prints as JSON
    delete: str
    close: tuple[str, ...]  # once no machine is left at a place
    price: str = ""  # prints what an hour costs, where the program can tell
    price_in: Callable[[Any], float] = float  # finds it there, in JSON

    exists: str  # pattern of the error that something exists already
    gone: str  # of the error that this very machine, opening or group is not there; no wider one, such as a project
    errors: tuple[tuple[str, str, str], ...]  # (pattern, code, sentence); {words} are the cloud's own
    notice: Notice
    powers_off: bool  # whether a machine that powers itself off is deleted, and costs nothing more
    end: str  # how a machine ends when nobody ends it, for the user to read


def words(cloud: Cloud, command: str, values: Mapping[str, str], ids: Sequence[str] = ()) -> list[str]:
    """The command line, as a list of words."""
    filled = [cloud.program]
    for word in shlex.split(command):
        filled += ids if word == "{ids}" else [word.format_map(values)]
    return filled
