"""Tells the user how their model differs from the swarm's."""

from collections.abc import Mapping, Sequence
from itertools import zip_longest
from typing import Any

from gossip.errors import SpecError


class ModelMismatchError(SpecError):
    """The local model is incompatible with the swarm's. `names` is the swarm's description of its model."""

    settings: Mapping[str, Any] = {}  # those of a peer's fingerprint, if that is what differs

    def __init__(self, local_names: tuple[str, ...], names: tuple[str, ...], difference: str = "") -> None:
        super().__init__(f"this model is not the swarm's: {difference or first_difference(local_names, names)}")
        self.names = names


def first_difference(local_names: Sequence[str], swarm_names: Sequence[str]) -> str:
    """Describe the first difference between two model descriptions, or return "" if they are equal."""
    for local, remote in zip_longest(local_names, swarm_names):
        if local is None or remote is None:
            return f"only the local model has {local}" if remote is None else f"only the swarm's model has {remote}"
        if local != remote:
            return f"the local model has {local}, but the swarm's model has {remote}"
    return ""
