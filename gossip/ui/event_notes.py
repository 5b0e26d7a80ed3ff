"""Says in a line what a node's event means, such as a lost member or the final accuracy."""

from collections.abc import Callable

from gossip.node.history import (
    Event,
    abbreviate_names,
    accepted_again_line,
    accuracy_note,
    probability_lines,
    speed_up_text,
)
from gossip.swarm.protocol.interface.routes import describe_addresses
from gossip.ui.formats import format_count
from gossip.util.units import format_bytes

# The final result lists the accuracy of at most this many classes.
CLASSES_SHOWN = 12


def _with_reason(event: Event, message: str, reason_key: str = "why") -> str:
    """Append the event's reason to the message, if it has one."""
    return f"{message}: {event[reason_key]}" if event.get(reason_key) else message


def _peer(event: Event) -> str:
    return event.get("peer") or "a peer"


def _address(event: Event) -> str:
    return describe_addresses(event.get("address") or "")


def _format_class_accuracies(event: Event) -> str:
    """Format the per-class accuracies, lowest first, of a run whose members have their own held-out samples."""
    counts = event.get("by_class")
    if not isinstance(counts, dict):
        return ""
    accuracies = sorted((count["right"] / count["samples"], name) for name, count in counts.items())
    listing = ", ".join(f"{name} {accuracy:.0%}" for accuracy, name in accuracies[:CLASSES_SHOWN])
    covers_all_members = not any(count["samples"] for count in event.get("untested", {}).values())
    source = "all members" if covers_all_members else "the members that stayed"
    # With "from_class_sums", the final model was computed from class sums, and tested only on this member's samples.
    if event.get("from_class_sums") or event.get("accuracy_of") == "own_copy":
        source = "this member"
    elif "epsilon" in event:
        source = "this member and any without --epsilon"
    return f" of {source}: {listing}{' ...' if len(accuracies) > CLASSES_SHOWN else ''}"


def _accuracy_caveats(event: Event) -> str:
    """Format the caveats of a result's accuracy, with one more line for each kind of untested class."""
    note = accuracy_note(event)
    untested = event.get("untested", {}) if event.get("accuracy_of") == "common_model" else {}
    untested = {} if event.get("from_class_sums") else untested
    lines = [f"; {note}" if note else ""]
    if lost_classes := [f"{name} ({count['samples']:,})" for name, count in untested.items() if count["samples"]]:
        lines.append(f"held-out samples on members that left or did not answer: {abbreviate_names(lost_classes)}")
    if unreported_classes := [name for name, count in untested.items() if not count["samples"]]:
        lines.append(
            f"no member reported held-out samples of {abbreviate_names(unreported_classes)}: "
            "the model may never have seen any"
        )
        lines[-1] += ", unless a member with --epsilon has some"
    return "\n  ".join([*lines, *probability_lines(event)])


def _final_model_lines(event: Event) -> str:
    """Format which model a node has ended with, and how good the common one is on the node's own samples."""
    if not (digest := event.get("model_digest")):
        return f"\n  {event['model_note']}" if event.get("model_note") else ""
    has_own_samples = event.get("accuracy_of") == "common_model" and "own_accuracy" in event
    own = f"; on this member's own held-out samples it has {event['own_accuracy']:.2%}" if has_own_samples else ""
    speed_up = event.get("speed_up")
    speed = f"\n  while this node trained, the swarm was {speed_up_text(speed_up)}" if speed_up else ""
    return f"\n  the common model is {digest}{own}{speed}"


def command_note(event: Event) -> str:
    """Describe a command, such as pause or ban, that the run's owner has sent."""
    name = event.get("name", "something")
    value = event.get("value", "")
    return f"command from the owner: {name} {value[:8] if name == 'ban' else value}".rstrip()


# The message for each event that reports a problem. These problems are also shown for nodes that a launcher has
# started.
PROBLEM_NOTES: dict[str, Callable[[Event], str]] = {
    "alone": lambda e: (
        "all other members have left: training waits until a member joins, and the last common model is kept"
        if e.get("has_trained")
        else "training begins as soon as somebody joins, with the command above and their own folder or table"
    ),
    "cut_off": lambda e: (
        f"no link to any other member: this node is cut off from {format_count(e.get('members', 0), 'member')}, "
        "and keeps trying to reach them"
    ),
    "reconnected": lambda e: f"linked with another member again, after {e.get('after_s', 0.0):.0f} s alone",
    "meeting_point_lost": lambda e: _with_reason(
        e, f"nobody can join through the meeting point {e.get('point', '-')} until it is reached again"
    ),
    "meeting_point_back": lambda e: f"waiting at the meeting point {e.get('point', '-')} again",
    "checkpoint_refused": lambda e: _with_reason(e, "a checkpoint cannot be used, so the previous one is tried"),
    "checkpoint_failed": lambda e: _with_reason(
        e, "no checkpoint could be written, training continues and the previous checkpoint is kept"
    ),
    "backup_failed": lambda e: _with_reason(e, "no backup could be made, training continues"),
    "backup_given_up": lambda e: _with_reason(
        e, f"the last backup was not finished, the run itself is in {e.get('run', 'its folder')}"
    ),
}
# The message for each event, or "" for no message. Events from another version of gossip may lack fields, so every
# field is read with a default: a formatting error would crash the node.
NODE_NOTES: dict[str, Callable[[Event], str]] = {
    "started": lambda e: f"{e.get('key', 'it')} listens at {_address(e) or '-'}, shard {e.get('shard', '-')}",
    "started_from": lambda e: _with_reason(
        e,
        (
            f"starts from {e.get('file') or '-'}, {e.get('frozen', 0):,} parameters frozen, newly "
            f"initialised: {e.get('fresh') or 'nothing'}"
        ),
    ),
    "prepared": lambda e: (
        f"{e.get('parameters', 0):,} parameters, {format_count(e.get('train_samples', 0), 'sample')} "
        f"{'split among the members' if e.get('are_divided') else 'of its own'}"
    ),
    "cooldown": lambda e: (
        f"the common model has stopped improving: the learning rate now decays, and the run ends in "
        f"{e.get('left_s', 0.0):.0f} s"
    ),
    "classes_absent": lambda e: (
        f"no member with {abbreviate_names(e['classes'])} is here any more: training tries not to forget these classes"
        if e.get("classes")
        else "every class is held by a member again"
    ),
    "no_donor": lambda e: f"no live member has had a model to send for {e.get('seconds', 0.0):.0f} s; waiting",
    "donor_distrusted": lambda e: f"{_peer(e)} sent a model that is unusable: discarded, asking other members",
    "donor_doubted": lambda e: (
        f"the downloaded model is less accurate than members report: asking members other than {_peer(e)}"
    ),
    "state_received": lambda e: f"model received from {', '.join(e.get('donors') or ['the swarm'])}",
    "member_alive": lambda e: f"{_peer(e)} is here",
    "member_dead": lambda e: _with_reason(e, f"{_peer(e)} is dead"),
    "member_left": lambda e: f"{_peer(e)} {'is banned' if 'banned' in e.get('why', '') else 'left the swarm'}",
    "link_refused": lambda e: (
        ""
        if e.get("is_known") or e.get("is_expected")
        else _with_reason(e, f"no link with {_peer(e)} at {_address(e) or 'an unknown address'}", "reason")
    ),
    "peer_cut_off": lambda e: _with_reason(e, f"{_peer(e)} is cut off for {e.get('refused_s', 0.0):.0f} s"),
    "command": command_note,
    "partition_suspected": lambda e: (
        f"{format_count(e.get('lost', 0), 'member')} lost together, perhaps by a network split; trying to reconnect"
    ),
    "partition_over": lambda e: (
        f"no longer looking for {format_count(e['given_up'], 'lost member')} after {e.get('after_s', 0.0):.0f} s"
        if e.get("given_up")
        else f"the lost members are back after {e.get('after_s', 0.0):.0f} s"
    ),
    "views_differ": lambda e: (
        f"{_peer(e)} sees {format_count(e.get('theirs', 0), 'member')}, but this node sees {e.get('mine', 0)}: "
        "requesting its member list"
    ),
    "reachability": lambda e: e.get("advice", "checking whether others can reach this node"),
    "address_changed": lambda e: f"this machine's address has changed: announcing {_address(e) or 'its new address'}",
    "same_key_elsewhere": lambda e: _with_reason(e, f"{_peer(e)} keeps connecting from two places", "advice"),
    "disk_limit": lambda e: (
        f"data_disk is full with {format_count(e.get('held', 0), 'chunk')} of the data; "
        f"{e.get('missing', 0):,} are left out"
    ),
    "chunk_failed": lambda e: _with_reason(e, f"chunk {e.get('chunk', '-')} of the data is requested again"),
    "far_behind": lambda e: "the swarm is far ahead: downloading its current model",
    "replacing_model": lambda e: "the other members reject this member's updates: downloading their model",
    "accepted_again": accepted_again_line,
    **PROBLEM_NOTES,
    "leaving": lambda e: _with_reason(e, "leaving"),
    "shared_received": lambda e: f"{format_bytes(e.get('bytes', 0))} of shared samples received from another member",
    "finished": lambda e: (
        f"accuracy {e.get('accuracy', 0.0):.2%} on {e.get('looked_at', 0):,} held-out samples"
        f"{_format_class_accuracies(e)}{_accuracy_caveats(e)}{_final_model_lines(e)}"
    ),
}
