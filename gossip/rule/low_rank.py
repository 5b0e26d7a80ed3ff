"""Averages every tensor along the few directions in which members drift apart fastest.

A layer's gradient is a sum of outer products with its inputs, so most of the difference between members lies in a few
input directions. Models drift apart along these directions within a few steps, much faster than the blocks are
exchanged. So an offer also carries each matrix's projections on these directions Q, as in PowerGossip (Vogels et al.
2020, arXiv 2008.01425). For a weight matrix X with momentum M, and mixing weights w and w_m:

    offer     Q = orthonormalise(Q A^T A), where A is M, or without momentum the change in X since its last exchange
              send Q, P = Q X^T and N = Q M^T
    answer    D = w (P - Q X^T), corrected for the blocks just averaged;         X += D^T Q
              E = w_m (N - Q M^T);                                             M += E^T Q;    send D and E
    apply     X -= D^T Q;    M -= E^T Q

A vector is treated as a matrix with one column, so all of its values are averaged. The only state is Q: nothing is
stored per parameter or per peer. The caller limits the norm of D, and may reject D. No peer can raise the norm of M
above its previous maximum.
"""

import functools
import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np

from gossip.codec.body import malformed
from gossip.codec.projections import BYTES_MAX, HEADER, PARAMETERS_MAX, Group, Tensor, decode_floats, is_bounded
from gossip.kernels import low_rank as kernels
from gossip.rule import factored_moments
from gossip.rule.layout import Floats

# The parameter count of the largest model that uses low-rank averaging. In a larger model, tensors would be projected
# hardly more often than their blocks are exchanged.
LOW_RANK_PARAMETERS_MAX = 4 * PARAMETERS_MAX
# From a round trip of this many steps, an answer is stale: the directions that are projected change fastest of all.
STALE_STEPS = 2
ROUNDING_TOLERANCE = 1.05  # rounding to 8 bits may take a clipped update's norm this far beyond its limit


class Subspace(NamedTuple):
    """The directions of one exchange, as both sides decode them."""

    group: Group
    directions: Floats
    has_factors: bool  # the messages carry row and column means of Adam's second moments instead of momentum

    def project(self, vector: Floats) -> Floats:
        projections = np.empty(self.group.projections, np.float32)
        kernels.project(self.group.shapes, vector[self.group.span], self.directions, projections)
        return projections

    def add(self, vector: Floats, projections: Floats) -> None:
        kernels.add_product(self.group.shapes, vector[self.group.span], self.directions, projections)


# A callback that adds D^T Q to x as `Subspace.add` does, unless it rejects the update as harmful. It returns whether x
# was changed.
ApplyUpdate = Callable[[Subspace, Floats], bool]


class Projections(NamedTuple):
    """A decoded offer, with P, N, w and w_m; or an answer, with D and E."""

    subspace: Subspace
    x_part: Floats  # the model's projections P, or their update D
    momentum_part: Floats | None  # the momentum's projections N, or their update E
    factors: bytes  # row and column means of Adam's second moments (factored_moments.py); may be empty
    weights: tuple[float, float] = (0.0, 0.0)  # the mixing weights w and w_m of an offer


class LowRank:
    """One member's side of low-rank averaging.

    `x` and `momentum` are flat float32 vectors. Any thread may call the two decoding methods.
    """

    def __init__(self, tensors: Sequence[Tensor], seed: int) -> None:
        """`tensors` lists the tensors that are not frozen, in vector order. It must be equal on all members."""
        self._tensors = tensors
        self._rng = np.random.default_rng(seed)
        self._group = functools.lru_cache(maxsize=64)(functools.partial(Group, tensors))
        self._directions: dict[int, Floats] = {}  # Q, by tensor
        self._next_tensor = 0  # index of the next tensor; tensors take turns if one offer cannot hold them all
        self._peak_squared_norm = 0.0  # the largest squared norm that the momentum has had

    def offer(
        self,
        x: Floats,
        movement: tuple[Floats, Floats | None],
        momentum: Floats | None,
        group: Group,
        weights: tuple[float, float],
        factors: bytes = b"",
    ) -> tuple[bytes, Projections]:
        """Update the directions by one power iteration, and encode an offer.

        Args:
            x: The model.
            movement: A in the module's formulas, as a difference: the momentum and None, or x and its earlier values.
            momentum: The momentum, if it is to be projected too.
            group: The tensors to project.
            weights: The mixing weights w and w_m.
            factors: Encoded factors of Adam's second moments, if any.

        Returns:
            The encoded offer, which is empty if x is not finite, and what it holds.
        """
        first_tensor = group.key[0]  # the key is (index of the first tensor, number of tensors, rank)
        sizes = (group.shapes[:, 2] * group.shapes[:, 3]).tolist()  # each tensor's Q has columns * rank values
        stored_directions = [self._tensor_directions(index, size) for index, size in enumerate(sizes, first_tensor)]
        moved, origin = (kernels.NO_ORIGIN if vector is None else vector[group.span] for vector in movement)
        directions = kernels.power_step(group.shapes, moved, np.concatenate(stored_directions), origin)
        kernels.orthonormalise(group.shapes, directions)
        # Without noise, the directions of a tensor that did not move would stay 0 forever.
        directions += np.float32(1e-3) * (self._rng.random(directions.size, np.float32) - np.float32(0.5))
        offset = 0
        for stored in stored_directions:
            stored[:] = directions[offset : offset + stored.size]
            offset += stored.size
        packed = group.encode_directions(directions)
        subspace = Subspace(group, group.decode_directions(packed), bool(factors))
        projections = [subspace.project(vector) for vector in (x, momentum) if vector is not None]
        x_projections, *momentum_projections = projections
        sent = Projections(subspace, x_projections, next(iter(momentum_projections), None), factors, weights)
        if not all(map(is_bounded, projections)):
            return b"", sent
        parts = HEADER.pack(*group.key, *weights, bool(factors)), packed, x_projections.astype("<f4").tobytes()
        return b"".join((*parts, *map(group.encode_rounded, momentum_projections), factors)), sent

    def answer(
        self,
        x: Floats,
        momentum: Floats | None,
        offer: Projections,
        before: Floats,
        max_norm: float,
        apply_update: ApplyUpdate,
    ) -> bytes:
        """Move x and the momentum towards a peer's projections.

        Args:
            x: The model.
            momentum: The optimizer's momentum, if it has any.
            offer: The peer's decoded projections.
            before: The projections of x from before the blocks of this exchange were averaged.
            max_norm: The largest allowed norm of the update D.
            apply_update: Adds the update to x, or rejects it.

        Returns:
            The encoded answer, or b"" if x has not moved.
        """
        subspace = offer.subspace
        group = offer.subspace.group
        # Averaging the blocks has changed our projections by (current - before), and will change the peer's projections
        # by the opposite amount. The remaining difference is therefore offered + before - 2 * current.
        update = np.float32(offer.weights[0]) * (offer.x_part + before - 2 * subspace.project(x))
        if not is_bounded(update):
            return b""
        answer = group.encode_rounded(_clip_norm(update, max_norm))
        if not apply_update(subspace, group.decode_rounded(answer)):
            return b""
        if momentum is None or offer.momentum_part is None:
            return answer
        own_projections = subspace.project(momentum)
        update = np.float32(offer.weights[1]) * (offer.momentum_part - own_projections)
        if not is_bounded(update):
            return answer
        rounded = group.encode_rounded(self._limit_momentum_update(momentum, own_projections, update))
        subspace.add(momentum, group.decode_rounded(rounded))
        return answer + rounded

    def apply(self, momentum: Floats | None, answer: Projections, max_norm: float, apply_update: ApplyUpdate) -> bool:
        """Subtract the peer's update from x and the momentum. Return whether x has moved."""
        subspace = answer.subspace
        if not apply_update(subspace, -_clip_norm(answer.x_part, ROUNDING_TOLERANCE * max_norm)):
            return False
        if momentum is not None and answer.momentum_part is not None:
            own_projections = subspace.project(momentum)
            subspace.add(momentum, self._limit_momentum_update(momentum, own_projections, -answer.momentum_part))
        return True

    def every_tensor_fits(self, rank: int) -> bool:
        """Return whether every tensor is small enough for an offer."""
        sizes = ((tensor.rows * tensor.columns, tensor.offer_bytes(rank)) for tensor in self._tensors)
        return all(values <= PARAMETERS_MAX and size <= BYTES_MAX for values, size in sizes)

    def next_group(self, rank: int, budget: int) -> Group | None:
        """Return the next tensors that fit into `budget` bytes. If the first does not fit, skip it and return None."""
        first = self._next_tensor
        count = 0
        bytes_left = min(budget, BYTES_MAX)
        parameters_left = PARAMETERS_MAX
        for tensor in self._tensors[first:]:
            bytes_left = bytes_left - tensor.offer_bytes(rank)
            parameters_left = parameters_left - tensor.rows * tensor.columns
            if min(bytes_left, parameters_left) < 0:
                break
            count += 1
        self._next_tensor = (first + max(1, count)) % max(1, len(self._tensors))
        return self._group(first, count, rank) if count else None

    def decode_offer(self, data: bytes) -> Projections:
        """Decode the projections of a peer's offer. Raises PeerError if they are malformed."""
        if len(data) < HEADER.size:
            raise malformed(f"projections: {len(data)} bytes, expected a header of {HEADER.size}")
        first, count, rank, weight, momentum_weight, has_factors = HEADER.unpack_from(data)
        if not (0 <= weight <= 0.5 and 0 <= momentum_weight <= 0.5):
            raise malformed(f"projections: mixing weights of {weight} and {momentum_weight}, expected 0 to 0.5")
        group = self._group(first, count, rank)
        directions_end = HEADER.size + group.direction_bytes
        end = directions_end + 4 * group.projections
        if len(data) < end:
            raise malformed(f"projections: {len(data)} bytes, expected at least {end}")
        subspace = Subspace(group, group.decode_directions(data[HEADER.size : directions_end]), has_factors)
        return Projections(
            subspace,
            decode_floats(data[directions_end:end]),
            *_decode_moments(data[end:], subspace),
            (weight, momentum_weight),
        )

    @staticmethod
    def decode_answer(data: bytes, subspace: Subspace) -> Projections:
        """Decode an answer, given the subspace of our offer. Raises PeerError if it is malformed."""
        decode = subspace.group.decode_rounded
        update_end = subspace.group.rounded_bytes
        return Projections(subspace, decode(data[:update_end]), *_decode_moments(data[update_end:], subspace))

    def _tensor_directions(self, tensor: int, size: int) -> Floats:
        """Return a view of a tensor's directions Q. If the rank has grown, append random directions."""
        stored_directions = self._directions.get(tensor, np.zeros(0, np.float32))
        if stored_directions.size < size:
            stored_directions = self._directions[tensor] = np.append(
                stored_directions, self._rng.standard_normal(size - stored_directions.size, np.float32)
            )
        return stored_directions[:size]

    def _limit_momentum_update(self, momentum: Floats, own_projections: Floats, update: Floats) -> Floats:
        """Scale an update down so that the momentum's norm does not exceed its previous maximum."""
        squared_norm = float(kernels.dot(momentum, momentum))
        self._peak_squared_norm = max(self._peak_squared_norm, squared_norm)
        # Solve for the largest scale t with |momentum + t update|^2 = squared_norm + 2 t b + t^2 a <= the peak.
        a = float(update @ update)
        b = float(update @ own_projections)
        scale = (math.sqrt(b * b + a * (self._peak_squared_norm - squared_norm)) - b) / a if a > 0.0 else 0.0
        return update * np.float32(min(1.0, scale))


def bring_up_to_date(answer: Projections, offer: Projections, x: Floats, momentum: Floats | None) -> Projections:
    """Return the answer that the peer would have given if our `offer` had held the current x and momentum."""
    project = answer.subspace.project
    x_weight, momentum_weight = np.float32(offer.weights[0]), np.float32(offer.weights[1])
    answer = answer._replace(x_part=answer.x_part + x_weight * (project(x) - offer.x_part))
    if momentum is None or answer.momentum_part is None or offer.momentum_part is None:
        return answer
    change = project(momentum) - offer.momentum_part
    return answer._replace(momentum_part=answer.momentum_part + momentum_weight * change)


def _decode_moments(data: bytes, subspace: Subspace) -> tuple[Floats | None, bytes]:
    """Decode the end of a message, which holds momentum projections, second-moment factors, or nothing."""
    if data and not subspace.has_factors:
        return subspace.group.decode_rounded(data), b""
    if len(data) not in (0, subspace.group.factor_bytes):
        raise malformed(f"factors: {len(data)} bytes, expected {subspace.group.factor_bytes}")
    return None, data


def _clip_norm(update: Floats, max_norm: float) -> Floats:
    norm = math.sqrt(update @ update)
    return update if norm <= max_norm else update * np.float32(max_norm / norm)


def warm_up() -> None:
    """Compile the kernels, or load them from the cache."""
    x = np.ones(1, np.float32)
    kernels.dot(x, x)
    member = LowRank([Tensor(0, 1, 1)], 0)
    group = member.next_group(1, BYTES_MAX)
    assert group is not None
    factored_moments.average(x, group, factored_moments.encode(x, group))
    member.offer(x, (x, None), None, group, (0.0, 0.0))[1].subspace.add(x, x)  # `offer` does not run this kernel
