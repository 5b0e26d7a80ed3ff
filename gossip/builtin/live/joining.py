"""Settles which experiment a node trains: its own file's, or the one that its swarm sends."""

from collections.abc import Callable

from gossip.builtin import spec
from gossip.builtin.spec import Experiment
from gossip.errors import NetworkError, SpecError
from gossip.node.start import Entry
from gossip.swarm.description import RunDescription


def settle_experiment(
    local: Experiment | None, enter: Callable[[RunDescription | None], Entry], *, founds: bool
) -> Experiment:
    """Found or join a swarm, and return its experiment, with the local one's paths and [node] section.

    Args:
        local: What the user wants to train, or None to take the swarm's experiment.
        enter: Founds or joins with this description, or with None takes the swarm's.
        founds: Whether `enter` founds the swarm.

    Raises:
        NetworkError: If the swarm cannot be joined, or trains something else.
        SpecError: If a founder lacks the experiment or its initial model, or the swarm's members run programs.
    """
    if local is None:
        if founds:
            raise SpecError("expected an experiment file, or --join TICKET to use the swarm's experiment")
        return spec.from_canonical(enter(None).description.canonical)
    if founds and local.model.init_sha256 and not local.model.init:
        raise SpecError(
            "this experiment begins with a model file that is not here: put its path into model.init, or --join a "
            "swarm that has begun"
        )
    if local.lacks_features and not founds:  # its hash is not known yet, so the handshake cannot compare it
        return _with_swarms_features(local, spec.from_canonical(enter(None).description.canonical))
    try:
        return local.owned_by(enter(local.description).description.owner)
    except NetworkError as error:
        if "BAD_SPEC" in str(error) and (local.model.backbone or "backbone" in str(error)):
            raise NetworkError(f"{error}; your experiment's backbone is {local.model.backbone or 'none'}") from error
        raise


def _with_swarms_features(local: Experiment, swarms: Experiment) -> Experiment:
    """Return the local experiment on the swarm's features. Raises NetworkError if the two differ otherwise."""
    if local.model.backbone != swarms.model.backbone:
        raise NetworkError(
            f"could not join: BAD_SPEC, the swarm's backbone is {swarms.model.backbone or 'none'}, and your "
            f"experiment's is {local.model.backbone}; join without a spec to use the swarm's experiment"
        )
    merged = local.with_features_of(swarms).owned_by(swarms.owner)
    if merged.hash != swarms.hash or local.owner not in ("", swarms.owner):
        raise NetworkError(
            f"could not join: BAD_SPEC, the swarm sent experiment {swarms.hash.hex()}, which differs from this node's "
            "experiment; join without a spec to use the swarm's experiment"
        )
    return merged
