"""Handles options that have changed since a node's last start.

A change is applied if possible. Otherwise the error message shows the command that starts a new run with it.

All members share the experiment, so nothing in it can change during a run: an option that contradicts it is an error.
A member's local data (`Own`, the DATA argument on the command line) are read again. Classes and columns that the
swarm's model does not have are left out and reported.
"""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

from gossip.builtin.live.node_folder import PreviousExperiment
from gossip.builtin.live.options import SAVED_OPTIONS, ExperimentOptions
from gossip.builtin.privacy.gaussian import Budget
from gossip.builtin.spec.changed_data import changed_data_notice
from gossip.builtin.spec.members_data import Own
from gossip.builtin.spec.own_data import Prepared, is_prepared
from gossip.data.class_names import additional_classes
from gossip.data.partition import shard_of_key
from gossip.data.sources.schema import ReadOptions
from gossip.errors import NetworkError, SpecError
from gossip.platforms import shell
from gossip.util.units import parse_duration

# A restart reuses these options and tells the user so, because the user may have omitted an option in order to turn it
# off.
OPTIONS_REUSED_WITH_NOTICE = ("share", "upload", "advertise")


def options_for_restart(
    new_options: ExperimentOptions, previous_run: PreviousExperiment, notify: Callable[[str], object]
) -> ExperimentOptions:
    """Return the options of a resuming node: those of this start, completed from the previous start.

    Args:
        new_options: The options of this start.
        previous_run: The saved state of the previous start.
        notify: Receives messages for the user.

    Raises:
        SpecError: If an option contradicts the run, or the member's data are gone.
        DataError: If the member's data cannot be read.
    """
    options = with_saved_options(new_options, previous_run)
    recipe = previous_run.experiment.recipe
    for key in OPTIONS_REUSED_WITH_NOTICE:
        value = getattr(options, key)
        if value and not getattr(new_options, key):
            notify(f"--{key} {shell.quote(value)} is kept from the last start; --{key}= removes it")
    if not recipe.is_own:
        if new_options.budget:
            raise SpecError(f"--epsilon: {previous_run.run.path} trains on data that all members get; leave it out")
        if note := changed_data_notice(recipe):
            notify(note)
        return options
    saved_options = previous_run.run.notes().get("own", {})
    options = replace(options, classes=new_options.classes or tuple(saved_options.get("classes", ())))
    read_options = ReadOptions.from_user(
        new_options.read_options.schema_file or saved_options.get("schema"),
        new_options.read_options.group or saved_options.get("group", ""),
    )
    options = replace(options, read_options=read_options)
    if new_options.own:
        new_options = replace(new_options, own=replace(new_options.own, read_options=read_options))
    new_run_command = _command_for_new_run(new_options, options, previous_run)
    member_data = new_options.own
    if member_data is None:
        member_data = (
            Own(data=Path(new_options.data_dir))
            if new_options.data_dir
            else _previous_data(options, saved_options, notify)
        )
    # The condition selects the swarm's owner (it has owner.key) and its founder (it has no seeds).
    if member_data is not None and (previous_run.run.owner_key.exists() or not previous_run.swarm.seeds):
        member_data = replace(
            member_data,
            new_run_command=new_run_command,
            earlier_answers={**{name: name for name in recipe.classes}, **member_data.earlier_answers},
        )
    if conflicts := _conflicts(new_options, previous_run, saved_options):
        raise SpecError(
            f"{previous_run.run.path}: {'; '.join(conflicts)}; that cannot change in a run. For a new run: "
            f"{new_run_command}"
        )
    if (
        new_options.budget
        and member_data is None
        and [new_options.budget.epsilon, new_options.budget.delta] != previous_run.options["budget"]
    ):
        raise SpecError(
            f"{previous_run.run.path}: another --epsilon or --delta needs a new release of noised statistics; "
            "give DATA too"
        )
    if member_data is not None and member_data.path == previous_run.options.get("brought"):
        member_data = replace(member_data, without_epsilon=True)  # a run keeps the budget, or none, that it began with
    return replace(options, own=member_data)


def with_saved_options(options: ExperimentOptions, previous_run: PreviousExperiment) -> ExperimentOptions:
    """Fill in the unset options from the previous start. Raises SpecError if the options ask for another shard."""
    saved_options = previous_run.options
    experiment = previous_run.experiment
    shard = saved_options.get("shard")
    previous_shard = (
        shard_of_key(previous_run.keys.public, experiment.seed, experiment.data.shards) if shard is None else shard
    )
    if options.shard not in (None, previous_shard):
        command = f": {options.new_run_command}" if options.new_run_command else ""
        raise SpecError(
            f"{previous_run.run.path}: this node trains on shard {previous_shard}; --shard {options.shard} needs "
            f"--fresh{command}"
        )
    return replace(
        options,
        shard=shard if options.shard is None else options.shard,
        budget=options.budget or (Budget(*saved_options["budget"]) if "budget" in saved_options else None),
        meet=options.meet or tuple(saved_options.get("meet", ())),
        open_port=saved_options.get("open_port") if options.open_port is None else options.open_port,
        **{
            key: getattr(options, key) or saved_options.get(key, "")
            for key in SAVED_OPTIONS
            if key not in options.cleared
        },
    )


def with_local_data(options: ExperimentOptions, data_dir: str) -> ExperimentOptions:
    """Add the member's local data, if any, to the options: `own` describes the data, and `brought` is their path.

    The data default to `data_dir`.
    """
    member_data = options.own or (Own(data=Path(data_dir)) if data_dir else None)
    if member_data is None or (
        isinstance(member_data.data, Path) and is_prepared(member_data.data) and options.own is None
    ):
        return options
    member_data = replace(
        member_data,
        budget=options.budget or member_data.budget,
        without_epsilon=options.without_epsilon or member_data.without_epsilon,
    )
    return replace(options, own=member_data, brought=member_data.path)


def data_options_to_save(options: ExperimentOptions, prepared: Prepared) -> dict[str, Any]:
    """Return the entry "own" of run.json, with which a restart without DATA reads the data in the same way.

    Its key "same_as" maps the member's own labels to the swarm's classes.
    """
    label = options.own.label if options.own else options.label
    read_options = {"schema": options.read_options.schema_file, "group": options.read_options.group}
    return {"classes": options.classes, "label": label, "same_as": prepared.class_by_label, **read_options}


def unsupported_data_notice(options: ExperimentOptions, prepared: Prepared) -> str:
    """Return a message about the member's classes and columns that the swarm cannot learn, or "" if there are none."""
    if not prepared.unsupported_by_swarm or options.own is None:
        return ""
    names = ", ".join(prepared.unsupported_by_swarm[:10]) + (" ..." if len(prepared.unsupported_by_swarm) > 10 else "")
    new_run_command = options.own.new_run_command or "on the first machine, gossip node DATA --classes NAME,... --fresh"
    return f"not learnt, because the swarm began without them: {names}. For a new run with them: {new_run_command}"


def check_port(
    requested_endpoint: str,
    actual_endpoint: str,
    previous_run: PreviousExperiment,
    options: ExperimentOptions,
    notify: Callable[[str], object],
) -> None:
    """Tell the user if the node could not get its port. Raises NetworkError if --listen newly asked for that port."""
    # "listen" is the endpoint that the previous start used, and "listen_asked" is the endpoint that it requested.
    endpoints = (
        requested_endpoint,
        actual_endpoint,
        previous_run.options.get("listen", ""),
        previous_run.options.get("listen_asked", ""),
    )
    port, actual_port, *previous_ports = (endpoint.rpartition(":")[2] for endpoint in endpoints)
    if not actual_endpoint or port in ("0", actual_port):
        return
    if options.listen and port not in previous_ports:
        raise NetworkError(f"--listen {options.listen}: port {port} cannot be used; free it, or choose another")
    notify(
        f"port {port} cannot be used, so this node listens at {actual_port}; once it is free, restart with --listen "
        f"{requested_endpoint}"
    )


def _command_for_new_run(
    new_options: ExperimentOptions, options: ExperimentOptions, previous_run: PreviousExperiment
) -> str:
    """Return the command that starts a new run, including earlier options such as --classes that were not repeated."""
    command = new_options.new_run_command or shell.join(["gossip", "node", options.brought or "DATA", "--fresh"])
    if not command.endswith(" --fresh") or " --join " in command:
        return command
    train = previous_run.experiment.train
    time = new_options.time or ("" if train.early_stop_after else train.time)
    inherited_options = {"--classes": ",".join(options.classes), "--time": time}
    inherited_options |= {"--schema": options.read_options.schema_file, "--group": options.read_options.group}
    if options.budget and not new_options.budget and not new_options.share:
        inherited_options |= {"--epsilon": f"{options.budget.epsilon:g}", "--delta": f"{options.budget.delta:g}"}
    arguments = [
        word
        for name, value in inherited_options.items()
        if value and f" {name}" not in command
        for word in (name, value)
    ]
    return command.removesuffix("--fresh") + shell.join([*arguments, "--fresh"])


def _previous_data(
    options: ExperimentOptions, saved_options: dict[str, Any], notify: Callable[[str], object]
) -> Own | None:
    """Return the previous start's data so that they are read again, or None to use their prepared copy.

    `options.brought` is the path of these data.
    """
    if not options.brought:
        return None
    if saved_options and Path(options.brought).exists():
        return Own(
            data=Path(options.brought),
            label=saved_options["label"],
            earlier_answers=saved_options["same_as"],
            say=notify,
            read_options=options.read_options,
        )
    resume_command = f"gossip node DATA --run-dir {shell.quote(options.run_dir or 'RUN')}"
    if not Path(options.data_dir).exists():
        raise SpecError(
            f"neither {options.brought} nor its prepared copy is on this machine; name the data: {resume_command}"
        )
    notify(
        f"trains on the copy of {options.brought} from the last start; to read the data as they are now: "
        f"{resume_command}"
    )
    return None


def _conflicts(
    new_options: ExperimentOptions, previous_run: PreviousExperiment, saved_options: dict[str, Any]
) -> list[str]:
    """Describe each new option that contradicts the run."""
    train = previous_run.experiment.train
    classes = previous_run.experiment.recipe.classes
    conflicts = []
    if new_options.budget and "budget" not in previous_run.options:
        conflicts.append("--epsilon is new, but this node has sent updates without it")
    if new_options.share and "budget" in previous_run.options:
        conflicts.append("--share would send real samples, but this node began with --epsilon")
    if new_options.read_options.group not in ("", saved_options.get("group")):
        conflicts.append(
            f"--group {new_options.read_options.group} is new, and would hold out samples that were trained on"
        )
    if added_classes := additional_classes(new_options.classes, classes):
        conflicts.append(f"--classes adds {', '.join(added_classes)}")
    dropped_classes = (
        additional_classes(saved_options.get("classes", ()), new_options.classes) if new_options.classes else []
    )
    if dropped_classes and new_options.own:
        source, _ = new_options.own.open(previous_run.experiment.recipe.label or "", classes)
        if missing_classes := additional_classes(dropped_classes, source.classes):
            conflicts.append(f"--classes leaves out {', '.join(missing_classes)}")
    if new_options.time and (
        train.early_stop_after or not train.time or parse_duration(new_options.time) != parse_duration(train.time)
    ):
        duration = "until it stops improving" if train.early_stop_after or not train.time else f"for {train.time}"
        conflicts.append(f"--time is {new_options.time}, but this run trains {duration}")
    return conflicts
