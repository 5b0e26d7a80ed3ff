"""Tells from the members' results which of them have ended with the common model."""

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from gossip.deploy.ssh.remote.files import read_json
from gossip.deploy.ssh.remote.folders import NO_COMMON_MODEL
from gossip.node.history import COMPLETED

Result = Mapping[str, Any]  # the "result" of a member's run.json, and perhaps the "reason" of its program.json


@dataclass(frozen=True, slots=True)
class CommonModel:
    """Who has the common model. A member that still runs, or has left before the end, is in neither field."""

    holders: list[str]
    missed: dict[str, str]  # why each of these members has ended without it

    @classmethod
    def of(cls, results: Mapping[str, Result]) -> CommonModel:
        """Compare these members' results. The common model is the one that more members report than any other."""
        faults = {node: _fault(result) for node, result in results.items() if _has_ended(result)}
        digests = {node: results[node].get("model_digest") for node in faults}
        votes = Counter(digest for node, digest in digests.items() if digest and not faults[node])
        if not votes:  # a member that has trained alone averages nothing, and early versions stored no digest
            return cls([], {node: fault for node, fault in faults.items() if fault})
        (common, count), *others = votes.most_common()
        is_tie = bool(others) and others[0][1] == count
        holders = [] if is_tie else [node for node, digest in digests.items() if digest == common]
        missed = {
            node: fault or ("its part of the swarm has another" if digests[node] else "it has missed the final mean")
            for node, fault in faults.items()
            if node not in holders
        }
        return cls(holders, missed)

    @classmethod
    def in_folders(cls, runs: Mapping[str, Path]) -> CommonModel:
        """Compare the results in these members' fetched run folders."""
        return cls.of({node: read_json(run / "run.json").get("result") or {} for node, run in runs.items()})

    def missed_lines(self) -> list[str]:
        """Return a line for each member that has ended without the common model."""
        return [f"{node} has ended without the common model: {why}" for node, why in self.missed.items()]

    def lines(self, folder: Path) -> list[str]:
        """Say who lacks the common model, and where it is below `folder`, which has a folder for each member."""
        if self.holders:
            return [*self.missed_lines(), f"the common model is in {folder / self.holders[0]}"]
        return [*self.missed_lines(), "no fetched folder has a common model"] if self.missed else []


def _has_ended(result: Result) -> bool:
    return result.get("outcome") in COMPLETED or result.get("reason") == NO_COMMON_MODEL


def _fault(result: Result) -> str:
    """Return why a member itself doubts that it has the common model, or ""."""
    if result.get("outcome") == "cut off":
        return "it was cut off from the others"
    return result.get("model_note") or ("it has kept its own" if result.get("reason") == NO_COMMON_MODEL else "")
