"""Tracks which members are ignored because their models are outliers (mixing/outliers.py), and helps them recover.

Each member lists the peers that it considers outliers in its status. A member that most of its peers list is *ignored*:
it does not serve its model to joining nodes, and is left out of all averages. If only two members exist, neither can be
outvoted, so a large distance between them is only reported, as a *dispute*. If their learning rates or inputs explain
that distance (members/scales.py), they ignore each other instead. A *finding* is a warning to the user.

Pairwise averaging cannot repair an ignored model, because its compressed messages can be decoded only by a node with a
similar model. An ignored member therefore downloads the swarm's model: immediately, and then periodically. At the
end it gets the final mean. Once the cause of the divergence is fixed, the member's model stays close to the other
models and its updates are accepted again. A member whose loop has replaced its weights by unrelated ones downloads the
model at once, without waiting to be ignored.
"""

import math
from collections.abc import Collection, Iterable

from gossip.swarm.protocol.interface.events import Effect, Emit, StepsDone
from gossip.swarm.protocol.interface.messages import IGNORED_MAX, SHORT_KEY_BYTES, Status
from gossip.swarm.protocol.members.membership import Membership, is_alive_with_model
from gossip.swarm.protocol.members.scales import suspected_peers, with_normalised_inputs

LIKELY_CAUSES = "a wrong learning rate, inputs that are not normalised, or weights that were loaded during the run"
PAIR_REMEDY = "compare both members' learning rates and input normalisation, then correct and restart the wrong one"
# Fraction of the run between two downloads; each download costs the healthy members bandwidth.
PROGRESS_BETWEEN_DOWNLOADS = 0.2


class IgnoredMembers:
    """Tracks which peers this node ignores, and whether its peers ignore it.

    Attributes:
        keys: The keys of the peers that we ignore.
        is_ignored: Whether most of our peers ignore us.
    """

    def __init__(self, membership: Membership, is_restarted: bool = False) -> None:
        # Peers may still be ignoring us for the model that we had before a restart.
        self._may_have_stale_votes = is_restarted
        self.keys: tuple[bytes, ...] = ()
        self.is_ignored = False
        self._membership = membership
        self._published_keys = b"", b""  # `ignores` and `disputes` in our status
        self._has_warned_of_dispute = False
        self._has_declined_download = False
        self._progress_at_last_download = -math.inf

    def on_steps(self, report: StepsDone, linked: Collection[bytes]) -> list[Effect]:
        """Publish the outliers that our trainer has found, and check whether the connected members ignore us."""
        members = self._membership.members
        peers = {key: members[key].status for key in linked if key in members and is_alive_with_model(members[key])}
        effects = self._on_votes(peers.values())
        if not self.is_ignored:  # if our own model is the outlier, every peer looks like an outlier to us
            effects += self._on_outliers(report.ignored, names_them=len(peers) > 1)
            if len(peers) == 1 and not self._has_warned_of_dispute:
                effects += self._check_only_peer(*peers.popitem(), report.disputed)
        short_keys = _short_keys(filter(self._membership.is_alive, self.keys)), _short_keys(report.disputed)
        if not effects and short_keys == self._published_keys:
            return []
        self._published_keys = short_keys
        self._membership.set_status(ignores=short_keys[0], disputes=short_keys[1], is_ignored=self.is_ignored)
        return effects + self._membership.broadcast_updates(linked)

    def suspects(self) -> list[bytes]:
        """Return the keys of the peers whose learning rates or inputs would explain a large distance from our model."""
        scales = self._membership.status.scales
        if not scales:
            return []
        peers = filter(is_alive_with_model, self._membership.members.values())
        return suspected_peers(
            with_normalised_inputs(scales) if self._has_declined_download else scales,
            {peer.key: peer.status.scales for peer in peers},
            self.keys,
        )

    def on_download_declined(self, donor: bytes, growth: float) -> Effect:
        """Record that we keep our initial weights because those of `donor` have diverged, and return a finding."""
        self._has_declined_download = True
        return Emit.finding(
            "diverged model",
            f"the weights of member {_short_name(donor)} are {growth:,.0f} times as large as this member's initial "
            "ones, and its learning rate or its inputs are far larger",
            "its model has probably diverged, so this member starts from its own weights, and does not average with it",
            PAIR_REMEDY,
        )

    def try_start_download(self, progress: float) -> bool:
        """Decide whether to download the swarm's model now, given the run's `progress` from 0 to 1."""
        if not self.is_ignored or progress < self._progress_at_last_download + PROGRESS_BETWEEN_DOWNLOADS:
            return False
        self._progress_at_last_download = progress
        return True

    def on_jump(self, progress: float, linked: Collection[bytes]) -> list[Effect]:
        """Handle a replacement of our weights. Return a finding if we should download the swarm's model now."""
        members = self._membership.members
        has_donor = any(key in members and is_alive_with_model(members[key]) for key in linked)
        if self.is_ignored or not has_donor or progress < self._progress_at_last_download + PROGRESS_BETWEEN_DOWNLOADS:
            return []
        self._progress_at_last_download = progress
        return [_jump_finding()]

    @property
    def has_started_download(self) -> bool:
        """Whether this member has ever begun to replace its model, because it was ignored or its weights had jumped."""
        return self._progress_at_last_download > -math.inf

    def _check_only_peer(self, key: bytes, status: Status, disputed: Collection[bytes]) -> list[Effect]:
        """Return a finding if either member of a swarm of two finds the other's model too far away."""
        own_key = self._membership.key
        is_separated = key in self.keys or status.is_ignoring(own_key)
        self._has_warned_of_dispute = is_separated or key in disputed or status.disputes == own_key[:SHORT_KEY_BYTES]
        if not self._has_warned_of_dispute:
            return []
        return [_separation_finding(key) if is_separated else _dispute_finding(key)]

    def _on_outliers(self, keys: tuple[bytes, ...], names_them: bool) -> list[Effect]:
        previous = self.keys
        self.keys = keys
        effects: list[Effect] = [_outlier_finding(key) for key in keys if names_them and key not in previous]
        return effects + [Emit("accepted_again", {"peer": _short_name(key)}) for key in previous if key not in keys]

    def _on_votes(self, peers: Collection[Status]) -> list[Effect]:
        own_key = self._membership.key
        if not self.is_ignored and (is_outvoted(own_key, peers) or _is_ignored_by_only_neighbour(own_key, peers)):
            self.is_ignored = True
            self.keys = ()  # the majority has decided that our model is the outlier
            return [_still_ignored_finding() if self._may_have_stale_votes else _ignored_finding(own_key)]
        if peers and not _votes_against(own_key, peers):
            self._may_have_stale_votes = False
        if self.is_ignored and peers and 2 * _votes_against(own_key, peers) < len(peers):
            self.is_ignored = False
            return [Emit("accepted_again", {})]
        return []


def is_outvoted(key: bytes, others: Collection[Status]) -> bool:
    """Return whether a majority of `others`, and at least two of them, ignore the member `key`."""
    return _votes_against(key, others) > max(1, len(others) // 2)


def _is_ignored_by_only_neighbour(key: bytes, peers: Collection[Status]) -> bool:
    """Such a member can never be outvoted. But a neighbour with two further links has compared it with a majority."""
    return len(peers) == 1 and all(peer.links > 2 and peer.is_ignoring(key) for peer in peers)


def _votes_against(key: bytes, others: Collection[Status]) -> int:
    return sum(status.is_ignoring(key) for status in others)


def _short_name(key: bytes) -> str:
    return key[:SHORT_KEY_BYTES].hex()


def _short_keys(keys: Iterable[bytes]) -> bytes:
    return b"".join(key[:SHORT_KEY_BYTES] for key in keys)[: IGNORED_MAX * SHORT_KEY_BYTES]


def _outlier_finding(key: bytes) -> Emit:
    return Emit.finding(
        "ignored member",
        f"the model of member {_short_name(key)} is far from the others'",
        "its updates are ignored until its model is close to the other models again",
        f"ask its user to check for {LIKELY_CAUSES}",
    )


def _ignored_finding(own_key: bytes) -> Emit:
    return Emit.finding(
        "ignored by the others",
        f"the other members ignore this member ({_short_name(own_key)}), because its model is far from their models",
        "this member's training does not affect the common model, and its model is periodically replaced by that model",
        f"check for {LIKELY_CAUSES}. Once that is fixed, this member is accepted again",
    )


def _jump_finding() -> Emit:
    return Emit.finding(
        "weights replaced",
        "this member's weights have suddenly become unrelated to those that it had trained",
        "they would spoil the others' models, so this member downloads the swarm's model again",
        "load checkpoints before joining, do not reinitialise layers during the run, and check the learning rate",
    )


def _still_ignored_finding() -> Emit:
    return Emit.finding(
        "ignored by the others",
        "the other members still ignore this member, as before its restart",
        "if the cause is fixed, they accept this member again after some exchanges, and a message confirms it",
        f"wait, and otherwise check for {LIKELY_CAUSES}",
    )


def _dispute_finding(key: bytes) -> Emit:
    return Emit.finding(
        "members far apart",
        f"this model and that of member {_short_name(key)} are much further apart than training explains",
        "two members cannot outvote each other, so they keep averaging, which may spoil both models",
        f"check both for {LIKELY_CAUSES}",
    )


def _separation_finding(key: bytes) -> Emit:
    return Emit.finding(
        "members far apart",
        f"this model and that of member {_short_name(key)} have become unrelated",
        "averaging would spoil the healthy model, so each member keeps its own",
        PAIR_REMEDY,
    )
