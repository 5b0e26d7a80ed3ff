"""Signs an owner's command, broadcasts it to a swarm, and reports which members have confirmed it.

A ban replaces the swarm's shared secret key, and so invalidates all tickets that were derived from it.
"""

import contextlib
import math
import secrets
import time
from collections.abc import Collection
from dataclasses import dataclass, field
from pathlib import Path

from gossip.errors import NetworkError, SpecError
from gossip.node.checkpoint import read_notes, saved_at
from gossip.node.find_swarm import FoundSwarm
from gossip.node.folder import RunFolder, RunLock
from gossip.node.history import COMPLETED
from gossip.node.owner_settings import SET_STEPS, check_setting
from gossip.node.swarmfile import read_swarm_file, write_swarm_file
from gossip.swarm.identity.owner import OwnerKey, load_owner_key
from gossip.swarm.net.client import ANSWER_TIMEOUT_S, MemberRecord, SwarmClient
from gossip.swarm.net.member_names import MemberNames
from gossip.swarm.net.tickets import SEEDS_MAX, mint
from gossip.swarm.protocol.interface.messages import KEY_BYTES, NAME_CHARS_MAX, Command, SwarmKey
from gossip.swarm.protocol.run_state.commands import BAN, ROLLBACK, parse_command_value
from gossip.util.name_lists import join_first_names
from gossip.util.points_in_time import format_local_time, parse_past_time

CONFIRM_TIMEOUT_S = 10.0  # timeout for all members to confirm; longer than it takes to detect a dead member
KEY_DIGITS_MIN = 8  # shortest prefix that identifies a member's key, as `gossip status` shows it
LISTED_MEMBERS_MAX = 20  # an error message lists at most this many members


@dataclass(frozen=True, slots=True)
class CommandResult:
    """The result of a command."""

    sequence: int
    members: int  # number of live members
    missing: list[MemberRecord]  # members that have not confirmed in time; their neighbours will forward the command
    note: str = ""  # what the command means for a user's program
    ticket: str = field(default="", repr=False)  # a new ticket after a ban, which invalidates all earlier tickets


def connect_client(swarm: FoundSwarm) -> SwarmClient:
    """Connect to a swarm. `swarm.permit`, the credential with which a client is admitted, must be set.

    Raises:
        NetworkError: If no member answers, or the run is over.
    """
    assert swarm.permit is not None
    try:
        return SwarmClient(swarm.permit, swarm.endpoints, swarm.swarm_id)
    except NetworkError as error:
        if swarm.run is not None and is_over(swarm.run):
            raise NetworkError(f"{swarm.run.path}: this run is over, so there is no node to contact") from error
        raise


def is_over(run: RunFolder) -> bool:
    """Return whether the run has ended, according to its folder on this machine."""
    result = run.notes().get("result") or {}
    # A single node saves its "outcome". A launcher of several nodes saves each node's outcome as "end".
    outcomes = [result.get("outcome"), *(node.get("end") for node in result.get("nodes") or ())]
    return any(outcome in COMPLETED for outcome in outcomes)


def check_command(name: str, value: str) -> None:
    """Validate a command before it is sent.

    Raises:
        SpecError: If it is invalid.
    """
    try:
        parse_command_value(_name_on_wire(name), value)
    except ValueError as error:
        raise SpecError(str(error).replace("samples=", "steps=", 1) if name == SET_STEPS else str(error)) from error


def _name_on_wire(name: str) -> str:
    return "set samples" if name == SET_STEPS else name


def find_owner_key(swarm: FoundSwarm, key_file: Path | None) -> OwnerKey:
    """Load the owner's key from `key_file`, or else from the run folder, or from the one in whose nodes/ that is.

    Raises:
        SpecError: If there is neither.
    """
    if key_file is None:
        run = swarm.run
        if run is not None and not run.owner_key.is_file() and (path := run.path.absolute()).parent.name == "nodes":
            run = RunFolder(path.parents[1])
        if run is None or not run.owner_key.is_file():
            raise SpecError("no owner.key in a run folder here: give the owner's key with --owner-key FILE")
        key_file = run.owner_key
    return load_owner_key(key_file)


def send_owner_command(
    client: SwarmClient,
    key: OwnerKey,
    name: str,
    value: str = "",
    within_s: float = CONFIRM_TIMEOUT_S,
    run: RunFolder | None = None,
) -> CommandResult:
    """Sign and send a command, and wait for the members to confirm it.

    Args:
        client: A connection to the swarm.
        key: The owner's private key.
        name: "pause", "resume", "stop", "set lr", "set steps", "set samples", "rollback" or "ban". A ban also
            replaces the swarm key.
        value: The new setting; a Unix time for a rollback; a member's key in hex for a ban.
        within_s: How long to wait for confirmations.
        run: The swarm's run folder on this machine, if any, in which to store a new swarm key.

    Returns:
        The command's sequence number, the members that have not confirmed it, and a new ticket after a ban.

    Raises:
        GossipError: If the command is invalid or cannot be applied, the key is not the owner's, or no member answers.
    """
    check_command(name, value)
    if client.description.owner != key.public:
        raise NetworkError(f"this key is not the owner's of that swarm, whose spec says {client.description.owner}")
    client.refresh()
    note = check_setting(name, value, client.description, [member.update for member in client.alive_members()])
    # `status.command` is the sequence number of the latest command that a member has received.
    latest_sequence = max((member.update.status.command for member in client.alive_members()), default=0)
    # Base the sequence number on the wall clock, so that commands from different terminals get different numbers, and
    # no number is reused.
    command = key.command(client.swarm, max(latest_sequence + 1, int(time.time() * 1000)), _name_on_wire(name), value)
    if name == ROLLBACK:
        member_count = len(client.alive_members())
        return CommandResult(command.sequence, member_count, client.broadcast_command(command, within_s))
    if name != BAN:
        missing = client.broadcast_command(command, within_s)
        return CommandResult(command.sequence, len(client.alive_members()), missing, note)
    new_key = key.swarm_key(client.swarm, command.sequence, secrets.token_bytes(KEY_BYTES))
    missing = client.broadcast_command(command, within_s, new_key)
    if run is not None:
        _store_swarm_key(run, command, new_key)
    return CommandResult(command.sequence, len(client.alive_members()), missing, ticket=_mint_ticket(client, new_key))


def _mint_ticket(client: SwarmClient, key: SwarmKey) -> str:
    """Return a ticket for the new swarm key, or "" if no member has an address.

    Members that have confirmed the ban are listed first.
    """
    members = sorted(client.alive_members(), key=lambda member: member.update.status.command < key.sequence)
    endpoints = [(member.update.address, member.update.key) for member in members if member.update.address]
    return (
        mint(key.key, endpoints[:SEEDS_MAX], now=time.time(), swarm=client.swarm.swarm_id).text() if endpoints else ""
    )


def _store_swarm_key(run: RunFolder, ban: Command, key: SwarmKey) -> None:
    """Store the new swarm key in the folders of the run's stopped nodes. Running nodes store it themselves.

    The owner's own node may have stopped. Without the key, its folder could not be used to contact the swarm any more.
    """
    for folder in run.with_nodes():
        with contextlib.suppress(SpecError, OSError):  # the folder is damaged, or locked by a running node
            swarm_file = read_swarm_file(folder)
            if swarm_file is None or swarm_file.key == ban.value:
                continue
            lock = RunLock.take(folder)
            try:
                write_swarm_file(folder, swarm_file.after_ban(ban, key))
            finally:
                lock.release()


def key_to_ban(client: SwarmClient, swarm: FoundSwarm, query: str, names: dict[str, str]) -> str:
    """Ask the swarm for its members, and return the hex key of the one that `query` identifies.

    A member that has left can be banned too, before it comes back. See `member_to_ban` for the matching rules.

    Args:
        client: A connection to the swarm.
        swarm: The swarm, with its local run folder if there is one.
        query: A member's name, or a prefix of its key.
        names: Node names known on this machine, by the first 8 hex digits of their keys.

    Raises:
        GossipError: If no member answers, or `query` does not identify exactly one other member.
    """
    swarm_file = read_swarm_file(swarm.run.path) if swarm.run is not None else None
    own_key = swarm_file.key if swarm_file is not None else ""
    client.refresh()
    if len(query) <= NAME_CHARS_MAX:
        client.collect_names()
        if keys_with_similar_name := [key for key in client.members if client.names.has_similar_name(key, query)]:
            client.collect_names(
                ANSWER_TIMEOUT_S, also=[*keys_with_similar_name[:LISTED_MEMBERS_MAX], bytes.fromhex(own_key)]
            )
    alive_keys = [member.update.key.hex() for member in client.alive_members()]
    known_keys = [key.hex() for key in client.members]
    return member_to_ban(alive_keys, known_keys, query, names, own_key, client.names, client.banned)


def member_to_ban(
    alive_keys: list[str],
    known_keys: list[str],
    query: str,
    names: dict[str, str],
    own_key: str,
    member_names: MemberNames,
    banned: Collection[str] = (),
) -> str:
    """Return the key of the member to ban. Like `resolve_member`, but also accepts a display name that a member chose.

    Anybody can choose any name, and a ban cannot be undone. So a display name is accepted only if it cannot refer to
    any other member, present or past, and if the member itself sent it to us or to the owner's node. Other members
    could lie about it.

    Raises:
        SpecError: If `query` is unknown, ambiguous or unconfirmed, or refers to the owner's node or a banned member.
    """
    matches = _matching_keys(alive_keys, known_keys, query, names)
    keys_with_similar_name = [
        key
        for key in known_keys
        if key not in banned
        and names.get(key[:8]) != query
        and member_names.has_similar_name(bytes.fromhex(key), query)
    ]
    claims = {key: claim for key in known_keys if (claim := member_names.lookup(bytes.fromhex(key))) is not None}
    display_names = {key[:8]: claim.name for key, claim in claims.items() if claim.name} | names
    banned_matches = [key for key in banned if key in claims and claims[key].name == query]
    if not keys_with_similar_name and not matches and banned_matches:
        raise SpecError(f"{query}: {_format_members(banned_matches, display_names)} is banned already")
    if set(keys_with_similar_name) <= set(matches):
        return _require_single_match(matches, alive_keys, query, display_names, own_key)
    candidates = list(dict.fromkeys([*matches, *keys_with_similar_name]))
    if len(candidates) > 1:
        # Show whole keys, because the name may be a prefix of another member's key.
        keys = ", ".join(f"{display_names.get(key[:8], 'no name')} ({key})" for key in candidates[:LISTED_MEMBERS_MAX])
        raise SpecError(
            f"{query}: {len(candidates)} members have this name or one like it; give the key of one: {keys}"
        )
    (key,) = keys_with_similar_name
    if key == own_key:
        return _require_single_match([key], alive_keys, query, display_names, own_key)
    if key in claims and claims[key].name != query:
        problem = "no member has exactly this name"
    elif not member_names.is_confirmed(bytes.fromhex(key), query, trusted=bytes.fromhex(own_key)):
        problem = "this name is known only through other members, who could lie"
    elif unnamed_count := sum(other not in claims for other in alive_keys):
        problem = f"the names of {unnamed_count} of the members are not known, and could be the same"
    else:
        return key
    raise SpecError(f"{query}: {problem}; if you mean {_format_members([key], display_names)}, give its key")


def resolve_rollback_time(run: RunFolder | None, time_text: str, now: float) -> tuple[int, float]:
    """Resolve the target time of a rollback.

    Only the local checkpoints are examined, because all members save their checkpoints at about the same times.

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
    if run.description().is_program:
        raise SpecError(
            "the members of this swarm train in programs of their own, which keep the checkpoints; start these "
            "programs again from earlier checkpoints"
        )
    target_time = int(parse_past_time(time_text, now))
    times = []
    for folder in run.with_nodes():
        for path in RunFolder(folder).checkpoints.paths():
            with contextlib.suppress(SpecError, OSError):  # the checkpoint is damaged, or has just been deleted
                times.append(saved_at(path, read_notes(path)))
    earlier_times = [saved_time for saved_time in times if saved_time <= target_time]
    if not earlier_times:
        # Round up, so that typing a listed time selects that checkpoint and not the previous one.
        available_times = ", ".join(
            dict.fromkeys(format_local_time(math.ceil(saved_time), now) for saved_time in sorted(times))
        )
        advice = (
            f"expected one of these times or later: {available_times}"
            if times
            else f"{run.path} has no checkpoints yet"
        )
        raise SpecError(f"{time_text}: no checkpoint is from before {format_local_time(target_time, now)}; {advice}")
    return target_time, math.ceil(max(earlier_times))


def resolve_member(alive_keys: list[str], known_keys: list[str], query: str, names: dict[str, str], own: str) -> str:
    """Return the key of the single member that `query` identifies. Live members take precedence.

    Args:
        alive_keys: The hex keys of the live members.
        known_keys: The hex keys of all members, including those that have left.
        query: A node's name, or a prefix of its key.
        names: Node names, by the first 8 hex digits of their keys.
        own: The key of the user's own node, which is never returned.

    Raises:
        SpecError: If there is no single match. The message lists the candidates.
    """
    matches = _matching_keys(alive_keys, known_keys, query, names)
    has_unnamed_member = not matches and any(key != own and key[:8] not in names for key in alive_keys)
    hint = ". For a name that gossip thanks shows, give the key beside it" if has_unnamed_member else ""
    return _require_single_match(matches, alive_keys, query, names, own, hint)


def _matching_keys(alive_keys: list[str], known_keys: list[str], query: str, names: dict[str, str]) -> list[str]:
    def is_match(key: str) -> bool:
        return names.get(key[:8]) == query or (len(query) >= KEY_DIGITS_MIN and key.startswith(query.lower()))

    return list(filter(is_match, alive_keys)) or list(filter(is_match, known_keys))


def _require_single_match(
    matches: list[str], alive_keys: list[str], query: str, names: dict[str, str], own_key: str, hint: str = ""
) -> str:
    """Return the only key in `matches`. Raises SpecError if there are none or several, or it is the user's own."""
    if len(matches) == 1 and matches[0] != own_key:
        return matches[0]
    if len(matches) > 1:
        raise SpecError(
            f"{query}: {len(matches)} members have this name; give the key of one: {_format_members(matches, names)}"
        )
    others = _format_members([key for key in alive_keys if key != own_key], names)
    problem = "this is your own node" if matches else "no member has this name or key"
    raise SpecError(
        f"{query}: {problem}; " + (f"the others are {others}{hint}" if others else "there are no other members")
    )


def _format_members(keys: list[str], names: dict[str, str]) -> str:
    labels = sorted(f"{names[key[:8]]} ({key[:8]})" if key[:8] in names else key[:8] for key in keys)
    return join_first_names(labels, LISTED_MEMBERS_MAX)
