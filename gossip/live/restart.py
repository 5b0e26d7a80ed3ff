"""Applies what a user has changed since a node's last start, or refuses it with the command that would apply it.

All members share the experiment, so nothing in it can change during a run: an option that contradicts it is an error.
A member's own data are read again. Classes and columns that the swarm lacks are left out and reported.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

from gossip.data.class_names import further_classes
from gossip.data.sources.schema import ReadOptions
from gossip.errors import NetworkError, SpecError
from gossip.live.node_folder import NodeOptions, Past
from gossip.live.node_start import as_before
from gossip.platforms import shell
from gossip.spec.changed_data import note_on_kept_data
from gossip.spec.members_data import Own
from gossip.spec.own_data import Prepared, is_prepared
from gossip.spec.units import seconds_of

# The user is told when these options are kept, because leaving one out may have been meant to remove it.
TOLD = ("share", "upload", "advertise")


def restarted(given: NodeOptions, past: Past, say: Callable[[str], object]) -> NodeOptions:
    """Return the options of a resuming node: those of this start, completed from the previous start.

    Args:
        new_options: The options of this start.
        previous_run: The saved state of the previous start.
        notify: Receives messages for the user.

    Raises:
        SpecError: If an option contradicts the run, or the member's data are gone.
        DataError: If the member's data cannot be read.
    """
    options = as_before(given, past)
    recipe = past.experiment.recipe
    for key in TOLD:
        value = getattr(options, key)
        if value and not getattr(given, key):
            say(f"--{key} {shell.quote(value)} is kept from the last start; --{key}= removes it")
    if not recipe.is_own:
        if given.budget:
            raise SpecError(f"--epsilon: {past.run.path} trains on data that all members get; leave it out")
        if note := note_on_kept_data(recipe):
            say(note)
        return options
    before = past.run.notes().get("own", {})
    options = replace(options, classes=given.classes or tuple(before.get("classes", ())))
    reading = ReadOptions.from_user(
        given.reading.schema_file or before.get("schema"), given.reading.group or before.get("group", "")
    )
    options = replace(options, reading=reading)
    given = replace(given, own=replace(given.own, reading=reading)) if given.own else given
    anew = _command_for_new_run(given, options, past)
    own = given.own
    if own is None:
        own = Own(data=Path(given.data_dir)) if given.data_dir else _own_as_before(options, before, say)
    if own is not None and (past.run.owner_key.exists() or not past.swarm.seeds):
        own = replace(
            own, anew=anew, earlier_answers={**{name: name for name in recipe.classes}, **own.earlier_answers}
        )
    if conflicts := _conflicts(given, past, before):
        raise SpecError(f"{past.run.path}: {'; '.join(conflicts)}; that cannot change in a run. For a new one: {anew}")
    if given.budget and own is None and [given.budget.epsilon, given.budget.delta] != past.options["budget"]:
        raise SpecError(f"{past.run.path}: another --epsilon or --delta needs a new release; give DATA too")
    return replace(options, own=own)


def with_brought(options: NodeOptions, data_dir: str) -> NodeOptions:
    """Add the member's own data and their path to the options, if it has any. The data default to `data_dir`."""
    own = options.own or (Own(data=Path(data_dir)) if data_dir else None)
    if own is None or (isinstance(own.data, Path) and is_prepared(own.data) and options.own is None):
        return options
    return replace(options, own=replace(own, budget=options.budget or own.budget), brought=own.path)


def own_to_remember(options: NodeOptions, prepared: Prepared) -> dict[str, Any]:
    """Return the entry "own" of run.json, with which a restart without DATA reads the data in the same way."""
    label = options.own.label if options.own else options.label
    reading = {"schema": options.reading.schema_file, "group": options.reading.group}
    return {"classes": options.classes, "label": label, "same_as": prepared.same_as, **reading}


def note_on_form(options: NodeOptions, prepared: Prepared) -> str:
    """Return a message about the member's classes and columns that the swarm cannot learn, or "" if there are none."""
    if not prepared.unsupported_by_swarm or options.own is None:
        return ""
    shown = ", ".join(prepared.unsupported_by_swarm[:10]) + (" ..." if len(prepared.unsupported_by_swarm) > 10 else "")
    anew = options.own.anew or "on the first machine, gossip node DATA --classes NAME,... --fresh"
    return f"not learnt, because the swarm began without them: {shown}. For a new run with them: {anew}"


def check_port(wanted: str, found: str, past: Past, options: NodeOptions, say: Callable[[str], object]) -> None:
    """Tell the user if the node could not get its port. Raises NetworkError if --listen newly asked for that port."""
    endpoints = wanted, found, past.options.get("listen", ""), past.options.get("listen_asked", "")
    port, now, *before = (each.rpartition(":")[2] for each in endpoints)
    if not found or port in ("0", now):
        return
    if options.listen and port not in before:
        raise NetworkError(f"--listen {options.listen}: port {port} cannot be used; free it, or choose another")
    say(f"port {port} cannot be used, so this node listens at {now}; once it is free, restart with --listen {wanted}")


def _command_for_new_run(given: NodeOptions, options: NodeOptions, past: Past) -> str:
    """Return the command that starts a new run, including earlier options such as --classes that were not repeated."""
    command = given.anew or shell.join(["gossip", "node", options.brought or "DATA", "--fresh"])
    if not command.endswith(" --fresh") or " --join " in command:
        return command
    train = past.experiment.train
    time = given.time or ("" if train.early_stop_after else train.time)
    kept = {"--classes": ",".join(options.classes), "--time": time}
    kept |= {"--schema": options.reading.schema_file, "--group": options.reading.group}
    if options.budget and not given.budget and not given.share:
        kept |= {"--epsilon": f"{options.budget.epsilon:g}", "--delta": f"{options.budget.delta:g}"}
    words = [word for name, value in kept.items() if value and f" {name}" not in command for word in (name, value)]
    return command.removesuffix("--fresh") + shell.join([*words, "--fresh"])


def _own_as_before(options: NodeOptions, before: dict[str, Any], say: Callable[[str], object]) -> Own | None:
    """Return the previous start's data so that they are read again, or None to use their prepared copy."""
    if not options.brought:
        return None
    if before and Path(options.brought).exists():
        return Own(
            data=Path(options.brought),
            label=before["label"],
            earlier_answers=before["same_as"],
            say=say,
            reading=options.reading,
        )
    again = f"gossip node DATA --run-dir {shell.quote(options.run_dir or 'RUN')}"
    if not Path(options.data_dir).exists():
        raise SpecError(f"neither {options.brought} nor its prepared copy is on this machine; name the data: {again}")
    say(f"trains on the copy of {options.brought} from the last start; to read the data as they are now: {again}")
    return None


def _conflicts(given: NodeOptions, past: Past, before: dict[str, Any]) -> list[str]:
    """Describe each new option that contradicts the run."""
    train = past.experiment.train
    classes = past.experiment.recipe.classes
    found = []
    if given.budget and "budget" not in past.options:
        found.append("--epsilon is new, but this node has sent updates without it")
    if given.share and "budget" in past.options:
        found.append("--share would send real samples, but this node began with --epsilon")
    if given.reading.group not in ("", before.get("group")):
        found.append(f"--group {given.reading.group} is new, and would hold out samples that were trained on")
    if added := further_classes(given.classes, classes):
        found.append(f"--classes adds {', '.join(added)}")
    dropped = further_classes(before.get("classes", ()), given.classes) if given.classes else []
    if dropped and given.own:
        source, _ = given.own.open(past.experiment.recipe.label or "", classes)
        if gone := further_classes(dropped, source.classes):
            found.append(f"--classes leaves out {', '.join(gone)}")
    if given.time and (train.early_stop_after or not train.time or seconds_of(given.time) != seconds_of(train.time)):
        length = "until it stops improving" if train.early_stop_after or not train.time else f"for {train.time}"
        found.append(f"--time is {given.time}, but this run trains {length}")
    return found
