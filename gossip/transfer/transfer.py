"""Gives this member's model to others, and makes a model of theirs: the swarm's for a newcomer, or their mean.

A model travels in fragments, in one of two encodings. In 8 bits it brings its momentum and ranges (codec/fragment.py).
A member that keeps its starting weights asks for differences from them instead (differences.py), and still reads and
writes the first encoding for members that have no other.

Fragments are kept as they came until all are here, so a download never spoils the model that this member has.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from gossip.codec.body import Encoded
from gossip.codec.difference import is_difference
from gossip.codec.fragment import blocks_in, decode_fragment, encode_fragment, make_fragment
from gossip.codec.interface import Blocks, Vector
from gossip.kernels.blocks import BLOCK
from gossip.mixing.outliers import MAJORITY_FROM, unrelated_models
from gossip.mixing.replica import Replica
from gossip.protocol.interface.events import DonorLoss, DonorsCompared
from gossip.protocol.interface.messages import FragmentRequest, Purpose
from gossip.transfer.differences import Differences
from gossip.transfer.files import Bodies, Read

# A whole model, one fragment after the other: its blocks, and their values, float32[n, BLOCK].
Fragments = Iterable[tuple[Blocks, Vector]]

COMPARED_FRAGMENTS = 8  # evenly spread, by which models are compared before their mean is taken


class Received(NamedTuple):
    """A decoded fragment of n blocks."""

    values: Vector  # float32[n, BLOCK]
    noise: Vector  # float32[n], the rms rounding error of each block
    range_codes: NDArray[np.uint8]  # 0 where the sender's ranges are not known
    momentum: Vector | None


class ModelTransfer:
    """One member's side of all transfers. Any thread may call `encode` and `decode`.

    Args:
        replica: This member's.
        differences: Its starting weights, if it keeps any. Downloads then wait beside them, on the disk.
    """

    def __init__(self, replica: Replica, differences: Differences | None = None) -> None:
        self.replica, self.differences = replica, differences
        self.is_final = False  # the model no longer changes, so it may be sent for the final mean
        self.served = 0  # fragments
        self._expects_download = True  # the swarm's model, as by any newcomer
        self._arrived: Bodies | None = None  # of the swarm's model, until it is accepted or dropped
        self._donors: tuple[bytes, ...] = ()  # of these, once they are compared; the best one first

    @property
    def digests(self) -> tuple[bytes, ...]:
        """Of the starting weights, by fragment; none without."""
        return self.differences.digests if self.differences else ()

    def requests(self, purpose: Purpose) -> list[FragmentRequest]:
        """For a whole model."""
        digests = self.digests or [b""] * self.replica.fragments
        return [FragmentRequest(index, digest, purpose) for index, digest in enumerate(digests)]

    def on_final_model(self) -> None:
        """The model no longer changes. Its rounding is fixed now, since all members must get the same values."""
        state = self.replica.policy.rule_state
        if self.differences and self.replica.rule.affordable_share(state) < 1:
            self.differences.final_distance = state.distance
        self.is_final = True

    def new_bodies(self) -> Bodies:
        """Room for a download. The caller closes it."""
        folder: Path | None = self.differences.start.path.parent if self.differences else None
        return Bodies(folder)

    # -- Fragments -----------------------------------------------------------------------------------

    def encode(self, request: FragmentRequest) -> Encoded | None:
        """The fragment that a member asks for; None where it is not finite, or not ready."""
        differences, blocks = self.differences, self._blocks_in(request.index)
        if self.is_loading:
            return None
        if differences is None or not (request.start or differences.is_coarse):
            fragment = self.replica.fragment(request.index)
            return None if fragment is None else encode_fragment(fragment)
        if request.purpose == Purpose.FINAL and not self.is_final:
            return None
        if (x := differences.read(blocks)) is None or not np.isfinite(x).all():
            return None
        if request.start:
            encoded = differences.encode(request, x)
        elif (fragment := make_fragment(x.ravel(), None, 0, np.zeros(blocks.size, np.uint8))) is not None:
            encoded = encode_fragment(fragment)
        else:
            return None
        if differences.is_coarse and request.purpose == Purpose.JOIN:  # the newcomer must be able to read our offers
            self.replica.coder.allow(blocks, self.decode(request.index, encoded.body).noise)
        self.served += 1
        return encoded

    def decode(self, index: int, body: bytes) -> Received:
        """Raises PeerError."""
        if self.differences and is_difference(body):
            values, noise = self.differences.decode(self._blocks_in(index), body)
            return Received(values, noise, np.zeros(noise.size, np.uint8), None)
        fragment = decode_fragment(body, self.replica.store.blocks, index)
        noise = fragment.x_peaks / np.float32(127 * math.sqrt(12))
        return Received(fragment.values, noise, fragment.range_codes, fragment.momentum)

    def _blocks_in(self, index: int) -> Blocks:
        return blocks_in(self.replica.store.blocks, index)

    # -- A newcomer's model --------------------------------------------------------------------------

    @property
    def is_loading(self) -> bool:
        """Whether some of the swarm's model has arrived, and is neither accepted nor dropped yet."""
        return self._arrived is not None

    def begin(self) -> None:
        """Get ready for another download, by a member that has fallen behind."""
        self.drop()
        self._expects_download = True

    def keep(self, donor: bytes, index: int, body: bytes, is_audited: bool) -> None:
        """Keep a fragment that `decode` has read. Of an audited one each donor's copy is kept, of others the last."""
        if not self._expects_download:  # it was late, and the download has ended
            return
        self._arrived = self._arrived or self.new_bodies()
        self._arrived.put(donor, index, body, replaces=not is_audited)

    def compare_donors(
        self, donors: Sequence[bytes], model_loss: Callable[[Fragments], float] | None, untrained: Read
    ) -> DonorsCompared:
        """Measure the loss of the swarm's model with and without what each donor gave.

        Args:
            donors: Fragments of all others no longer count.
            loss_of: The loss of a model on held-out samples. Without it all donors are equally good.
            untrained: Reads the values that stand in for missing fragments, unless there are starting weights.
        """

        def loss_with(*chosen_donors: bytes) -> float:
            return 0.0 if model_loss is None else model_loss(self._model_from_donors(chosen_donors, untrained))

        def donors_except(donor: bytes) -> list[bytes]:
            return [other for other in reversed(donors) if other != donor]

        loss_untrained, losses = loss_with(), []
        for donor in donors:
            other_donors = donors_except(donor)
            losses.append(
                DonorLoss(
                    donor, loss_with(donor, *other_donors), loss_with(*other_donors) if other_donors else loss_untrained
                )
            )
        best = min(losses, key=lambda entry: entry.loss if math.isfinite(entry.loss) else math.inf).peer
        self._donors = best, *donors_except(best)
        return DonorsCompared(tuple(losses), loss_untrained)

    def compared_model(self, untrained: Read) -> Fragments:
        """What `accept` would load. Where two donors gave a fragment, it has the better one's."""
        return self._model_from_donors(self._donors, untrained)

    def accept(self, own: Read | None = None) -> None:
        """Replace the replica's model by the one that was compared.

        Args:
            own: Reads the present model, if differences are coarse. A block then stays as it is if it is nearer to the
                donor's than the rounded copy is, as in a recent checkpoint.
        """
        for blocks, received in self._preferred_fragments(self._donors):
            if received is None:
                continue
            values, noise, range_codes, momentum = received
            if own is not None:
                own_values = own(blocks)
                is_near = np.square(own_values - values).mean(1) < 2 * np.square(
                    noise
                )  # that distance has the noise once
                values[is_near] = own_values[is_near]
            self.replica.load(blocks, values, range_codes, momentum, None if own is None else noise)
        self.replica.policy.forget_distances()
        self.drop()

    def drop(self) -> None:
        """End the download, and forget what has arrived."""
        if self._arrived is not None:
            self._arrived.close()
        self._arrived, self._donors, self._expects_download = None, (), False

    def _preferred_fragments(self, donors: Sequence[bytes]) -> Iterator[tuple[Blocks, Received | None]]:
        """Each fragment from the first of these donors that has sent it."""
        for index in range(self.replica.fragments):
            bodies = (self._arrived.get(donor, index) for donor in donors) if self._arrived else ()
            body = next(filter(None, bodies), None)
            yield self._blocks_in(index), None if body is None else self.decode(index, body)

    def _model_from_donors(self, donors: Sequence[bytes], untrained: Read) -> Fragments:
        read = self.differences.start.read if self.differences else untrained
        return (
            (blocks, read(blocks) if fragment is None else fragment.values)
            for blocks, fragment in self._preferred_fragments(donors)
        )

    # -- Means ---------------------------------------------------------------------------------------

    def outliers_among(self, bodies: Bodies, members: Sequence[bytes], local: Mapping[bytes, Read]) -> list[bytes]:
        """Find the models that would spoil a mean, by their weights or their running statistics.

        Args:
            bodies: Hold the whole models of `members`.
            members: Their keys.
            local: Read further models, by their members' keys.
        """
        config, last = self.replica.policy.config.trust, self.replica.fragments - 1
        if not config.enabled or len(members) + len(local) < MAJORITY_FROM:
            return []
        indices = sorted({last * n // (COMPARED_FRAGMENTS - 1) for n in range(COMPARED_FRAGMENTS)})
        samples = {key: np.concatenate([read(self._blocks_in(n)) for n in indices]) for key, read in local.items()}
        for key in members:
            samples[key] = np.concatenate([self.decode(n, bodies.get(key, n) or b"").values for n in indices])
        is_statistic = self.replica.has_statistics[np.concatenate([self._blocks_in(n) for n in indices])]
        weights, statistics = ({key: samples[key][rows] for key in samples} for rows in (~is_statistic, is_statistic))
        # Healthy members' statistics follow their own data, so they may be as far apart as they are large.
        return unrelated_models(weights, config, 1.0) or unrelated_models(statistics, config, config.outlier_ratio)

    def mean_of(self, bodies: Bodies, members: Sequence[bytes], own: Read | None = None) -> Fragments:
        """The mean of what these members have sent, and of `own`. The same bodies give the same bits everywhere."""
        for index in range(self.replica.fragments):
            blocks = self._blocks_in(index)
            member_values = [
                self.decode(index, body).values for member in members if (body := bodies.get(member, index))
            ]
            first, *others = member_values if own is None else [own(blocks), *member_values]
            offset = sum(values - first for values in others) / np.float32(1 + len(others))
            yield blocks, (first + offset).astype(np.float32, copy=False)


def rows_reader(vector: Vector) -> Read:
    """Reads a flat float32 vector of whole blocks."""
    return lambda blocks: vector.reshape(-1, BLOCK)[blocks]


def assembled(fragments: Fragments, vector: Vector) -> Vector:
    """Write a model to a flat float32 vector of whole blocks, and return that."""
    for blocks, values in fragments:
        vector.reshape(-1, BLOCK)[blocks] = values
    return vector
