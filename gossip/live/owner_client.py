"""Signs an owner's command, broadcasts it to a swarm, and reports which members have confirmed it."""

from __future__ import annotations

import contextlib
import math
import secrets
import time
from collections.abc import Collection
from dataclasses import dataclass, field
from pathlib import Path

from gossip.errors import NetworkError, SpecError
from gossip.history import COMPLETED
from gossip.identity.owner import OwnerKey, load_owner_key
from gossip.live.find_swarm import FoundSwarm
from gossip.net.client import ANSWER_TIMEOUT_S, Seen, SwarmClient
from gossip.net.member_names import MemberNames
from gossip.net.tickets import SEEDS_MAX, mint
from gossip.protocol.interface.messages import KEY_BYTES, NAME_CHARS_MAX, Command, SwarmKey
from gossip.protocol.run_state.commands import BAN, ROLLBACK, checked_value
from gossip.runs import RunFolder, RunLock
from gossip.runs.checkpoint import read_notes, saved_at
from gossip.runs.swarmfile import read_swarm_file, write_swarm_file
from gossip.spec.points_in_time import clock_text, time_of
from gossip.util.text import first_of

WITHIN_S = 10.0  # timeout for all members to confirm; longer than it takes to detect a dead member
KEY_DIGITS_MIN = 8  # shortest prefix that identifies a member's key, as `gossip status` shows it
SHOWN_MAX = 20  # members that an error lists


@dataclass(frozen=True, slots=True)
class Told:
    """The result of a command."""

    sequence: int
    members: int  # number of live members
    missing: list[Seen]  # members that have not confirmed in time; their neighbours will forward the command
    ticket: str = field(default="", repr=False)  # a new ticket after a ban, which invalidates all earlier tickets


def client_of(found: FoundSwarm) -> SwarmClient:
    """Connect to a swarm, which must have a permit. Raises NetworkError if no member answers, or the run is over."""
    assert found.permit is not None
    try:
        return SwarmClient(found.permit, found.endpoints, found.swarm_id)
    except NetworkError as error:
        if found.run is not None and is_over(found.run):
            raise NetworkError(f"{found.run.path}: this run is over, so there is no node to contact") from error
        raise


def is_over(run: RunFolder) -> bool:
    """Return whether the run has ended, according to its folder on this machine."""
    result = run.notes().get("result") or {}
    ends = [result.get("outcome"), *(node.get("end") for node in result.get("nodes") or ())]
    return any(end in COMPLETED for end in ends)


def check_command(name: str, value: str) -> None:
    """Validate a command before it is sent. Raises SpecError if it is invalid."""
    try:
        checked_value(name, value)
    except ValueError as error:
        raise SpecError(str(error)) from error


def owner_key_of(found: FoundSwarm, key_file: Path | None) -> OwnerKey:
    """Load the owner's key from `key_file`, or else from the run folder. Raises SpecError if there is neither."""
    if key_file is None:
        if found.run is None or not found.run.owner_key.is_file():
            raise SpecError("no owner.key in a run folder here: give the owner's key with --owner-key FILE")
        key_file = found.run.owner_key
    return load_owner_key(key_file)


def give_command(
    client: SwarmClient,
    key: OwnerKey,
    name: str,
    value: str = "",
    within_s: float = WITHIN_S,
    run: RunFolder | None = None,
) -> Told:
    """Sign and send a command, and wait for the members to confirm it.

    Args:
        client: A connection to the swarm.
        key: The owner's private key.
        name: "pause", "resume", "stop", "set lr", "set samples", "rollback" or "ban". A ban also replaces the swarm
            key.
        value: The new setting; a Unix time for a rollback; a member's key in hex for a ban.
        within_s: How long to wait for confirmations.
        run: The swarm's run folder on this machine, if any, in which to store a new swarm key.

    Returns:
        The command's sequence number, the members that have not confirmed it, and a new ticket after a ban.

    Raises:
        GossipError: If the command is invalid, the key is not the owner's, or no member answers.
    """
    check_command(name, value)
    if client.experiment.owner != key.public:
        raise NetworkError(f"this key is not the owner's of that swarm, whose spec says {client.experiment.owner}")
    client.refresh()
    if name == "set samples":
        _refuse_too_few(int(value), client)
    known = max((seen.update.status.command for seen in client.living()), default=0)
    # The sequence number follows the wall clock, so that two terminals never use the same one, and none is used again.
    command = key.command(client.swarm, max(known + 1, int(time.time() * 1000)), name, value)
    if name == ROLLBACK:
        members = len(client.living())
        return Told(command.sequence, members, client.say(command, within_s))
    if name != BAN:
        missing = client.say(command, within_s)
        return Told(command.sequence, len(client.living()), missing)
    new_key = key.swarm_key(client.swarm, command.sequence, secrets.token_bytes(KEY_BYTES))
    missing = client.say(command, within_s, new_key)
    if run is not None:
        _keep_key(run, command, new_key)
    return Told(command.sequence, len(client.living()), missing, _ticket_of(client, new_key))


def _ticket_of(client: SwarmClient, key: SwarmKey) -> str:
    """Return a ticket for the new swarm key, or "" if no member has an address.

    Members that have confirmed the ban are listed first.
    """
    living = sorted(client.living(), key=lambda seen: seen.update.status.command < key.sequence)
    endpoints = [(seen.update.address, seen.update.key) for seen in living if seen.update.address]
    return (
        mint(key.key, endpoints[:SEEDS_MAX], now=time.time(), swarm=client.swarm.swarm_id).text() if endpoints else ""
    )


def _keep_key(run: RunFolder, ban: Command, key: SwarmKey) -> None:
    """Store the new swarm key in the folders of the run's stopped nodes. Running nodes store it themselves.

    The owner's own node may have stopped. Without the key, its folder could not be used to contact the swarm any more.
    """
    for folder in run.with_nodes():
        with contextlib.suppress(SpecError, OSError):  # damaged, or a node runs there
            found = read_swarm_file(folder)
            if found is None or found.key == ban.value:
                continue
            lock = RunLock.take(folder)
            try:
                write_swarm_file(folder, found.after_ban(ban, key))
            finally:
                lock.release()


def key_to_ban(client: SwarmClient, found: FoundSwarm, given: str, names: dict[str, str]) -> str:
    """Ask the swarm for its members, and return the hex key of the one that `given` identifies.

    A member that has left can be banned too, before it comes back. See `member_to_ban` for the matching rules.

    Args:
        client: A connection to the swarm.
        swarm: The swarm, with its local run folder if there is one.
        query: A member's name, or a prefix of its key.
        names: Node names known on this machine, by the first 8 hex digits of their keys.

    Raises:
        GossipError: If no member answers, or `given` does not identify exactly one other member.
    """
    swarm = read_swarm_file(found.run.path) if found.run is not None else None
    own = swarm.key if swarm is not None else ""
    client.refresh()
    if len(given) <= NAME_CHARS_MAX:
        client.collect_names()
        if claimants := [key for key in client.members if client.names.may_be_called(key, given)]:
            client.collect_names(ANSWER_TIMEOUT_S, also=[*claimants[:SHOWN_MAX], bytes.fromhex(own)])
    living = [seen.update.key.hex() for seen in client.living()]
    known = [key.hex() for key in client.members]
    return member_to_ban(living, known, given, names, own, client.names, client.banned)


def member_to_ban(
    living: list[str],
    known: list[str],
    given: str,
    names: dict[str, str],
    own: str,
    chosen: MemberNames,
    banned: Collection[str] = (),
) -> str:
    """Return the key of the member to ban. Like `one_of`, but also accepts a display name that a member chose.

    Anybody can choose any name, and a ban cannot be undone. So a display name is accepted only if it cannot refer to
    any other member, present or past, and if the member itself sent it to us or to the owner's node. Other members
    could lie about it.

    Raises:
        SpecError: If `given` is unknown, ambiguous or unconfirmed, or refers to the owner's node or a banned member.
    """
    meant = _meant(living, known, given, names)
    claimants = [
        key
        for key in known
        if key not in banned and names.get(key[:8]) != given and chosen.may_be_called(bytes.fromhex(key), given)
    ]
    claims = {key: claim for key in known if (claim := chosen.lookup(bytes.fromhex(key))) is not None}
    shown = {key[:8]: claim.name for key, claim in claims.items() if claim.name} | names
    gone = [key for key in banned if key in claims and claims[key].name == given]
    if not claimants and not meant and gone:
        raise SpecError(f"{given}: {_listed(gone, shown)} is banned already")
    if set(claimants) <= set(meant):
        return _only(meant, living, given, shown, own)
    both = list(dict.fromkeys([*meant, *claimants]))
    if len(both) > 1:
        # Show whole keys, because the name may be a prefix of another member's key.
        keys = ", ".join(f"{shown.get(key[:8], 'no name')} ({key})" for key in both[:SHOWN_MAX])
        raise SpecError(f"{given}: {len(both)} members have this name or one like it; give the key of one: {keys}")
    (key,) = claimants
    if key == own:
        return _only([key], living, given, shown, own)
    if key in claims and claims[key].name != given:
        doubt = "no member has exactly this name"
    elif not chosen.is_confirmed(bytes.fromhex(key), given, trusted=bytes.fromhex(own)):
        doubt = "this name is known only through other members, who could lie"
    elif unknown := sum(other not in claims for other in living):
        doubt = f"the names of {unknown} of the members are not known, and could be the same"
    else:
        return key
    raise SpecError(f"{given}: {doubt}; if you mean {_listed([key], shown)}, give its key")


def point_to_go_back_to(run: RunFolder | None, given: str, now: float) -> tuple[int, float]:
    """Resolve the target time of a rollback.

    The local checkpoints stand in for those of all members, which are saved at about the same times.

    Args:
        run: The run's folder on this machine.
        time_text: The time as the user typed it.
        now: The current Unix time.

    Returns:
        The target time, and the time of the newest checkpoint before it, both in Unix time.

    Raises:
        SpecError: If the run cannot be rolled back. If no checkpoint is old enough, the message lists the available
            times.
    """
    if run is None:
        raise SpecError(
            "expected the folder of a run whose node takes part: its checkpoints tell how far back the swarm can go"
        )
    if run.experiment().model.torch:
        raise SpecError(
            "the members of this swarm train in programs of their own, which keep the checkpoints; start these "
            "programs again from earlier ones"
        )
    to, times = int(time_of(given, now)), []
    for folder in run.with_nodes():
        for path in RunFolder(folder).checkpoints.paths():
            with contextlib.suppress(SpecError, OSError):  # damaged, or thinned out just now
                times.append(saved_at(path, read_notes(path)))
    before = [made for made in times if made <= to]
    if not before:
        # Round up, so that typing a listed time selects that checkpoint and not the previous one.
        shown = ", ".join(dict.fromkeys(clock_text(math.ceil(made), now) for made in sorted(times)))
        there = f"expected one of these times or later: {shown}" if times else f"{run.path} has none at all yet"
        raise SpecError(f"{given}: no checkpoint is from before {clock_text(to, now)}; {there}")
    return to, math.ceil(max(before))


def one_of(living: list[str], known: list[str], given: str, names: dict[str, str], own: str) -> str:
    """Return the key of the single member that `given` identifies. Live members take precedence.

    Args:
        alive_keys: The hex keys of the live members.
        known_keys: The hex keys of all members, including those that have left.
        query: A node's name, or a prefix of its key.
        names: Node names, by the first 8 hex digits of their keys.
        own: The key of the user's own node, which is never returned.

    Raises:
        SpecError: If there is no single match. The message lists the candidates.
    """
    meant = _meant(living, known, given, names)
    has_nameless = not meant and any(key != own and key[:8] not in names for key in living)
    hint = ". For a name that gossip thanks shows, give the key beside it" if has_nameless else ""
    return _only(meant, living, given, names, own, hint)


def _meant(living: list[str], known: list[str], given: str, names: dict[str, str]) -> list[str]:
    def is_meant(key: str) -> bool:
        return names.get(key[:8]) == given or (len(given) >= KEY_DIGITS_MIN and key.startswith(given.lower()))

    return list(filter(is_meant, living)) or list(filter(is_meant, known))


def _only(meant: list[str], living: list[str], given: str, names: dict[str, str], own: str, hint: str = "") -> str:
    """Return the only key in `meant`. Raises SpecError if there are none or several, or it is the user's own."""
    if len(meant) == 1 and meant[0] != own:
        return meant[0]
    if len(meant) > 1:
        raise SpecError(f"{given}: {len(meant)} members have this name; give the key of one: {_listed(meant, names)}")
    others = _listed([key for key in living if key != own], names)
    wrong = "this is your own node" if meant else "no member has this name or key"
    raise SpecError(f"{given}: {wrong}; " + (f"the others are {others}{hint}" if others else "nobody else is there"))


def _listed(keys: list[str], names: dict[str, str]) -> str:
    shown = sorted(f"{names[key[:8]]} ({key[:8]})" if key[:8] in names else key[:8] for key in keys)
    return first_of(shown, SHOWN_MAX)


def _refuse_too_few(samples: int, client: SwarmClient) -> None:
    """Raise SpecError if the run has already reached `samples`, since a typo would otherwise end it permanently."""
    done = max((seen.update.status.swarm_samples for seen in client.living()), default=0)
    if samples <= done:
        raise SpecError(
            f"samples={samples}: the swarm has trained on {done:,} already; expected more; gossip stop --run ends a run"
        )
