"""Builds one run's row in the list of runs, from run.json and the tail of its event log.

A folder may also belong to a job of `gossip queue`, whose command can start a training run in another folder.
"""

import copy
import functools
import os
import re
import shlex
import threading
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec

from gossip.errors import SpecError
from gossip.node.folder import description_in, start_time
from gossip.node.history import (
    COMPLETED,
    EARLY_EXIT_OUTCOMES,
    REAL_TIME_MIN_S,
    RunHistory,
    accuracy_note,
    result_accuracy,
)
from gossip.node.swarmfile import NAME as SWARM_FILE
from gossip.platforms.files import read_file
from gossip.swarm.description import RunDescription
from gossip.util.masking import masked_command, masked_text

RESULT_DELAY_MAX_S = 3.0  # maximum time between a node's last event and the result in run.json
HIDDEN_SETTINGS = {"name", "recipe", "layers", "owner", "seed"}  # settings that are long, or different in every run
# This many bytes per node are read from the end of the event log, up to a total of TAIL_BYTES_MAX.
TAIL_BYTES_PER_NODE = 6 << 10
TAIL_BYTES_MAX = 24 << 10
# If that tail contains no loss, this many bytes are read instead. Versions before 0.3.0 logged no loss while paused.
LOSS_SEARCH_BYTES = 4 << 20
FOLLOWED_LOGS_MAX = 128  # of so many logs, only what is new is read the next time
COLLECTED_MEMBER = re.compile(r"n\d+")
JOB_LOG = "output.log"  # in a job's folder: all that its command has printed
PROGRAM_LOG = "program.log"  # in a member's folder: the end of what its program has printed
# A program that joins a swarm within a job adds its run folder to this file of the job, which the variable names.
JOB_RUNS, JOB_RUNS_VARIABLE = "runs.txt", "GOSSIP_JOB_RUNS"
# This many bytes at the start of a job's output are searched for the run folder that gossip prints.
OUTPUT_SEARCH_BYTES = 64 << 10
# The reasons that the job queue records for a cancelled job and for an interrupted job.
CANCELLED_REASON = "cancelled"
INTERRUPTED_REASON = "the machine or its supervisor was stopped while it ran"

_histories_lock = threading.Lock()
_decode = msgspec.json.Decoder(dict[str, Any]).decode
Row = dict[str, Any]


def read_row(path: Path, name: str) -> Row:
    """Read the row of the run with the id `name`. `Listing` adds the current state, annotations and job details."""
    metadata = read_object(path / "run.json")
    result, spec, job = (_as_dict(metadata.get(part)) for part in ("result", "spec", "job"))
    nodes = len(result.get("nodes") or list(path.glob("nodes/*/events.jsonl")))
    log = _read_log_tail(path / "events.jsonl", min(TAIL_BYTES_MAX, TAIL_BYTES_PER_NODE * (nodes or 1)))
    if not nodes and _lacks_members(log, result):
        log = _read_present(path / "events.jsonl") or log
    metadata_mtime = file_mtime_ns(f"{path}/run.json") / 1e9
    # `log.last` is the time of the newest event.
    outcome = _outcome(metadata, result, log if log.last > metadata_mtime + RESULT_DELAY_MAX_S else None)
    result = result if outcome else {}
    program = _program_description(metadata)
    row: Row = {
        "id": name,
        "name": path.name,
        "began": start_time(path, metadata) or job.get("began") or metadata_mtime,
        "state": "",
        "progress": None,
        "accuracy": result_accuracy(result),
        "accuracy_note": accuracy_note(result) if result else log.accuracy_note,
        "loss": None,
        "samples": result.get("swarm_samples", result.get("samples")),
        "seconds": result.get("seconds"),
        "sent": _bytes_sent(result, log, nodes),
        "nodes": max(nodes, len(log.nodes), 1),
        "settings": dict(_flatten(dict(program_settings(metadata)) if program else spec)),
        "is_program": program is not None,
        "command": masked_command(str(job.get("command") or _as_dict(metadata.get("program")).get("command", ""))),
        "is_job": bool(job),
        "member": _member(path),
        "last": file_mtime_ns(f"{path}/events.jsonl") / 1e9,  # when the event log was last written, in Unix time
        "findings": 0,  # the number of health warnings, which `Listing` fills in
        "outcome": outcome,
        "why": masked_text(_why(metadata, result, log)) if outcome else "",
        "has_owner_key": (path / "owner.key").is_file(),
        "has_model": (path / "model.safetensors").is_file(),
        "is_of_table": _is_tabular(spec),
        "backbone": str(_as_dict(spec.get("recipe")).get("backbone") or ""),
        "is_paused": _is_paused(log),
        "trains": _run_folder_of_job(path, job) if job else "",  # the folder of the run that a queue job started
        "noted": metadata_mtime,  # when run.json was last written, in Unix time
    }
    metrics = log.metrics
    logged_metrics = {name: metrics.get(name) for name in ("progress", "accuracy", "loss")}
    logged_metrics["samples"] = metrics.get("swarm_samples")
    row |= {key: value for key, value in logged_metrics.items() if value is not None and row.get(key) is None}
    if result and row["samples"]:  # recompute the progress, since the last logged value may be a second old
        row["progress"] = log.progress(
            row["samples"], program.length if program else _as_dict(spec.get("train")).get("samples")
        )
    if row["seconds"] is None and row["last"]:
        if job and result:
            ended = metadata_mtime
        else:
            # A simulation logs virtual times, so the log file's modification time is used for it.
            ended = log.last if log.last > REAL_TIME_MIN_S else row["last"]
        row["seconds"] = round(max(0.0, ended - row["began"]), 1)
    return row


def _lacks_members(tail: RunHistory, result: Mapping[str, Any]) -> bool:
    """Return whether a member may have had peers of which the end of its log says nothing."""
    if "bytes_sent_by_peer" in result:
        return not _as_dict(result["bytes_sent_by_peer"]).keys() <= {node.key for node in tail.nodes.values()}
    return any(node.metrics.get("bytes_sent") for node in tail.nodes.values())


def _read_present(events: Path) -> RunHistory | None:
    """Return a history with every member's current state, or None if the log cannot be read."""
    with _histories_lock, suppress(OSError):
        history = _present_history(events)
        history.update()
        present = copy.copy(history)  # which the next update, by another thread, must not change
        present.nodes = {name: replace(node, metrics=dict(node.metrics)) for name, node in history.nodes.items()}
        return present
    return None


@functools.lru_cache(FOLLOWED_LOGS_MAX)
def _present_history(events: Path) -> RunHistory:
    return RunHistory(events, only_present=True)


def _bytes_sent(result: Mapping[str, Any], log: RunHistory, nodes: int) -> int | None:
    """Return the bytes that all nodes have sent, or None if that is unknown."""
    counts = {node.name: node.metrics["bytes_sent"] for node in log.nodes.values() if "bytes_sent" in node.metrics}
    if "bytes_by_kind" not in result:
        return sum(counts.values()) if len(counts) >= max(1, nodes) else None
    of_peers = sum(counts.get(node.name, 0) for node in log.nodes.values() if node.is_reported)
    return int(of_peers + sum(traffic.get("sent", 0) for traffic in _as_dict(result["bytes_by_kind"]).values()))


def _program_description(metadata: Mapping[str, Any]) -> RunDescription | None:
    spec = _as_dict(metadata.get("spec"))
    if "program" in spec or _as_dict(spec.get("model")).get("torch"):  # spares a long list the parsing of experiments
        with suppress(SpecError):
            return description_in(metadata, Path())
    return None


def program_settings(metadata: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yield the dotted keys and values of what run.json says about a program's run."""
    if description := _program_description(metadata):
        yield from {"steps": description.length, "scaling": description.scaling}.items()
        for key, value in _as_dict(metadata.get("program")).items():
            yield from (
                ((f"{key}.{name}", inner) for name, inner in value.items())
                if isinstance(value, dict)
                else [(key, value)]
            )


def _outcome(metadata: Mapping[str, Any], result: Mapping[str, Any], newer_log: RunHistory | None) -> str:
    """Return how a run ended, or "" if it has not reported an end.

    `newer_log` is the event log if it is newer than run.json. The stored result may then predate a restart.
    """
    stored_outcome = str(result.get("outcome") or "")
    if stored_outcome == "failed" and result.get("why") in (CANCELLED_REASON, INTERRUPTED_REASON):
        return "cancelled" if result["why"] == CANCELLED_REASON else "interrupted"
    restarted_node = next(iter(newer_log.nodes.values()), None) if newer_log and "job" not in metadata else None
    if stored_outcome and restarted_node and not restarted_node.result:
        return restarted_node.end
    if stored_outcome:
        return stored_outcome
    node_outcomes = {str(_as_dict(node).get("end")) for node in metadata.get("nodes") or ()}
    if result and (not node_outcomes or "finished" in node_outcomes):
        return "finished"
    if "cut off" in node_outcomes:
        return "cut off"
    if "failed" in node_outcomes:
        return "failed"
    return "stopped" if node_outcomes else ""


def _why(metadata: Mapping[str, Any], result: Mapping[str, Any], log: RunHistory) -> str:
    """Return the reason for a run's end. Of several nodes, that of one which has reached the end counts."""
    ends = [node.result for node in log.nodes.values() if node.result and node.end in COMPLETED]
    reports = (result, *ends, *map(_as_dict, metadata.get("nodes") or ()))
    return next((str(report["why"]) for report in reports if report.get("why")), "")


def _member(path: Path) -> tuple[str, str] | None:
    """Return what identifies the swarm of a run folder, and the member in it. Neither is a secret."""
    file = read_object(path / SWARM_FILE) or read_object(min(path.glob(f"nodes/*/{SWARM_FILE}"), default=path))
    if "swarm_id" in file:
        return f"{file['swarm_id']} {file.get('spec_hash')}", str(file.get("key"))
    # `gossip deploy collect` leaves that file behind, and puts the members into n0/, n1/ and so on.
    member = next((folder for folder in (path, path.parent) if COLLECTED_MEMBER.fullmatch(folder.name)), None)
    owner = member and _as_dict(read_object(path / "run.json").get("spec")).get("owner")
    return (f"{member.parent} {owner}", member.name) if member and owner else None


def _is_paused(log: RunHistory) -> bool:
    """Return whether all live nodes are paused. Waiting for each other before the first step does not count."""
    states = {node.state for node in log.own_nodes if node.end not in EARLY_EXIT_OUTCOMES}
    return states == {"paused"} and any(node.status.get("samples") for node in log.nodes.values())


def _is_tabular(spec: Mapping[str, Any]) -> bool:
    """Return whether the data are tabular: samples have height 1, and are not a backbone's features."""
    recipe = _as_dict(spec.get("recipe"))
    shape = recipe.get("shape")
    return isinstance(shape, list) and shape[:1] == [1] and not recipe.get("backbone")


def _run_folder_of_job(path: Path, job: Mapping[str, Any]) -> str:
    """Return the folder of the training run that a queue job started, or "" if it has started none, or several."""
    with suppress(OSError):
        joined = [Path(os.fsdecode(line)) for line in read_file(path / JOB_RUNS).splitlines()]
        if swarms := {member[0]: folder for folder in joined if (member := _member(folder))}:
            return str(*swarms.values()) if len(swarms) == 1 else ""
    try:
        words = shlex.split(str(job.get("command", "")))
        if not any(Path(word).name == "gossip" for word in words[:3]):  # also matches `python -m gossip`
            return ""
        with (path / JOB_LOG).open("rb") as file:
            printed = file.read(OUTPUT_SEARCH_BYTES)
    except OSError, ValueError:
        return ""
    matches = set(re.findall(rb"^(?:run folder (.+)|picture  (.+)/accuracy\.svg)$", printed, re.MULTILINE))
    folders = {os.fsdecode(run_folder or plot_folder) for run_folder, plot_folder in matches}
    return os.path.normpath(Path(str(job.get("folder", "")), *folders)) if len(folders) == 1 else ""


def _read_log_tail(events: Path, max_bytes: int) -> RunHistory:
    """Read the last `max_bytes` bytes of an event log, or more if they contain no loss."""
    history = RunHistory(events)
    history.read_end(max_bytes)
    nodes = [node.metrics for node in history.nodes.values()]
    if any(node.get("step") for node in nodes) and not any("loss" in node for node in nodes):
        history.read_end(LOSS_SEARCH_BYTES)
    return history


def read_object(path: Path) -> dict[str, Any]:
    """Return the JSON object in a file; {} if the file is missing or damaged."""
    try:
        return _decode(read_file(path))
    except OSError, msgspec.DecodeError:
        return {}


def _as_dict(value: Any) -> dict[str, Any]:
    """Return `value` if it is a dict, else {}, so that one malformed run.json cannot break the list."""
    return value if isinstance(value, dict) else {}


def file_mtime_ns(path: str) -> int:
    """Return a file's modification time in nanoseconds, or 0 if it does not exist."""
    try:
        return os.stat(path).st_mtime_ns  # noqa: PTH116 - creating Path objects would double the listing's time
    except OSError:
        return 0


def _flatten(settings: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yield (dotted key, value) pairs such as ("train.batch", 32), skipping empty values and `HIDDEN_SETTINGS`."""
    for key, value in settings.items():
        if key in HIDDEN_SETTINGS and not prefix:
            continue
        if isinstance(value, Mapping):
            yield from _flatten(value, f"{prefix}{key}.")
        elif value not in ("", None, [], ()):
            yield f"{prefix}{key}", value if isinstance(value, int | float | bool) else str(value)[:80]
