"""Tests `Replica`, which averages a node's model with its peers' models.

The *offerer* sends the offer, and the *responder* answers. An offered block is *in flight* until the answer arrives. A
block is *lost* once several peers have failed to decode it, and *coarse* if it was downloaded at low precision.

The fixtures in conftest.py run each test on both parameter stores. `DeviceStore` estimates drift from count sketches,
one *slice* of the model at a time. tests/torch/test_exchange.py runs the same tests on PyTorch tensors.
"""

from dataclasses import replace

import numpy as np
import pytest

from gossip.codec.answer import Answer, Copies
from gossip.codec.momentum import GROUPS, SquareMeans
from gossip.codec.unreadable_blocks import LOST_AFTER_FAILURES
from gossip.errors import InvariantError
from gossip.kernels.blocks import BLOCK, MAGNITUDE_MAX
from gossip.kernels.ranges import GROWTH_MAX, RANGE_CODE_MAX, RANGES
from gossip.swarm.mixing.device_store import SLICE_TO_OFFER_RATIO, DeviceStore
from gossip.swarm.mixing.outliers import Distance
from gossip.swarm.mixing.replica import Incoming
from gossip.swarm.mixing.statistics import MixStatistics
from gossip.swarm.mixing.warmup import warm_up
from tests.swarm.mixing.members import BETAS, BLOCKS, DIM, STEPS, Adam, Member, NewStore, array_store, pair, total

# The largest float32 rounding error in the sum of two models, after one exchange.
SUM_TOLERANCE = 4 * np.spacing(np.float32(8))
ALL_BLOCKS = np.arange(BLOCKS, dtype=np.int32)
norm = np.linalg.norm


def converges(i: Member, j: Member, fraction: float, rounds: int, distance: float) -> bool:
    """Whether exchanges in both directions bring all values within this distance."""
    for _ in range(rounds):
        i.exchange_with(j, fraction)
        j.exchange_with(i, fraction)
        if np.abs(i.x - j.x).max() < distance:
            return True
    return False


# -- Two members ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("seed", range(6))
def test_exchange_keeps_the_sum_and_halves_the_distance(new_store: NewStore, seed: int) -> None:
    i, j = pair(new_store, seed)
    before = total(i, j)
    distance = norm(i.x - j.x)
    stats = i.exchange_with(j).responder
    assert np.abs(total(i, j) - before).max() <= SUM_TOLERANCE
    assert stats.failed == 0
    assert norm(i.x - j.x) < 0.5 * distance
    assert stats.relative_distance == pytest.approx(distance / norm(j.x), rel=0.2)


def test_first_exchange_after_a_normally_distributed_step_fails_few_blocks(new_store: NewStore) -> None:
    """Before the first exchange, ranges are derived from the drift.

    `DeviceStore` only estimates the drift, so a few of its blocks may fail.
    """
    i, j = pair(new_store, movement=0.0, blocks=300)
    for member in (i, j):
        member.step(0.01)
    assert i.exchange_with(j).offerer.failed <= (0.06 * 300 if isinstance(i.replica.store, DeviceStore) else 0)


def test_exchange_of_some_blocks_leaves_the_others_unchanged(new_store: NewStore) -> None:
    i, j = pair(new_store)
    before = total(i, j)
    rows = (i.rows.copy(), j.rows.copy())
    offer = i.offer(1 / 3)
    i.apply(j.respond(offer)[0])
    assert offer.blocks.size == BLOCKS // 3
    for member, old in zip((i, j), rows, strict=True):
        assert np.flatnonzero((member.rows != old).any(1)).tolist() == offer.blocks.tolist()
    assert np.abs(total(i, j) - before).max() <= SUM_TOLERANCE


@pytest.mark.parametrize(("bits", "residual"), [(3, 0.7), (4, 0.4), (8, 0.12)])
@pytest.mark.parametrize("offers", [True, False], ids=["offers", "answers"])
def test_device_store_exchanges_with_array_store(
    new_device_store: NewStore, offers: bool, bits: int, residual: float
) -> None:
    on_device, in_array = pair(new_device_store, other_store=array_store, blocks=300)
    i, j = (on_device, in_array) if offers else (in_array, on_device)
    before = total(i, j)
    distance = norm(i.x - j.x)
    assert i.exchange_with(j, bits=bits).offerer.failed < 6
    assert np.abs(total(i, j) - before).max() <= SUM_TOLERANCE
    assert norm(i.x - j.x) < residual * distance


def test_blocks_with_larger_gradients_are_offered_first(new_store: NewStore) -> None:
    """Adam moves all blocks equally far, so drift alone cannot rank them."""
    sizes = np.repeat(np.where(ALL_BLOCKS % 3 == 1, 30.0, 1.0), BLOCK)
    member = Member(new_store, np.zeros(DIM), adam=Adam.of(0, sizes))
    member.sign_step(0.01)
    assert member.offer(1 / 3).blocks.tolist() == [1, 4, 7, 10]


def test_exchanges_without_training_converge(new_store: NewStore) -> None:
    """As at the end of a run, the ranges shrink with the distance, down to the resolution of float32."""
    i, j = pair(new_store, seed=7)
    assert converges(i, j, 1.0, rounds=60, distance=1e-5)


def test_padding_stays_zero(new_store: NewStore) -> None:
    start = np.append(np.ones(DIM - 100), np.zeros(100))
    i, j = (Member(new_store, start, seed) for seed in (1, 2))
    for member in (i, j):
        member.step(0.01)
        member.x[-100:] = 0
    for _ in range(3):
        i.exchange_with(j)
    assert not i.x[-100:].any()
    assert not j.x[-100:].any()


def test_warm_up_does_not_affect_an_open_exchange(new_store: NewStore) -> None:
    """A training loop may compile the kernels while another loop in the same process waits for an answer."""
    (i, j), (same_i, same_j) = pair(new_store, seed=8), pair(new_store, seed=8)
    same_i.exchange_with(same_j)
    offer = i.offer()
    warm_up()
    i.apply(j.respond(offer)[0])
    assert np.array_equal(i.x, same_i.x)
    assert np.array_equal(j.x, same_j.x)
    assert i.replica.counters() == same_i.replica.counters()
    assert np.array_equal(i.replica.in_flight, same_i.replica.in_flight)


# -- Choosing blocks -----------------------------------------------------------------------------------


def test_offer_holds_the_most_drifted_blocks_that_are_not_in_flight(new_store: NewStore) -> None:
    """The model is so small that it is one slice of a device store."""
    member = Member(new_store, np.zeros(6 * BLOCK))
    member.rows[[1, 3, 5]] = np.array([[0.5], [2.0], [1.0]])
    assert member.offer(0.3, 1).blocks.tolist() == [3, 5]
    blocks = member.offer(0.3, 2).blocks.tolist()
    assert 1 in blocks and {3, 5}.isdisjoint(blocks), "3 and 5 are in flight"
    assert member.offer(0.3, 3, skip_in_flight=False).blocks.tolist() == [3, 5]


def test_offers_hold_the_requested_share_of_the_model(new_store: NewStore) -> None:
    """This also holds if the model is not a whole number of slices."""
    i, j = pair(new_store, blocks=100)
    assert [i.exchange_with(j, 0.3).offerer.blocks for _ in range(4)] == [30] * 4


def test_offers_take_the_oldest_blocks_when_nothing_moves(new_store: NewStore) -> None:
    i, j = pair(new_store, movement=0.0)
    offered_blocks: list[int] = []
    for _ in range(3):
        offer = i.offer(1 / 3)
        offered_blocks += offer.blocks.tolist()
        i.apply(j.respond(offer)[0])
    assert sorted(offered_blocks) == list(range(BLOCKS))


@pytest.mark.parametrize("movement", [0.0, 0.01])
def test_device_store_slices_give_every_block_its_turn(new_device_store: NewStore, movement: float) -> None:
    i, j = pair(new_device_store, 1, movement, blocks=60)
    offered_blocks: set[int] = set()
    for _ in range(20):
        offer = i.offer(4 / 60)
        offered_blocks.update(offer.blocks.tolist())
        i.apply(j.respond(offer)[0])
    assert offered_blocks == set(range(60))


def test_device_store_offers_moved_blocks_from_outside_the_current_slice(new_device_store: NewStore) -> None:
    """All moving blocks are in one of four slices, as with an output layer beside a large embedding."""
    blocks = 8 * SLICE_TO_OFFER_RATIO
    moved = np.arange(10)
    i, _ = pair(new_device_store, 1, 0.0, blocks=blocks)
    i.rows[moved] += np.random.default_rng(1).normal(0, 0.1, (moved.size, BLOCK)).astype(np.float32)
    for _ in range(8):  # the store starts at a random slice, so let it measure all slices first
        i.offer(2 / blocks)
        i.replica.forget(1)
    offered = [i.offer(2 / blocks, number).blocks for number in range(5)]
    assert sorted(np.concatenate(offered)) == moved.tolist()


def test_offer_has_full_size_when_blocks_are_newer_than_restored_counters(
    new_store: NewStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A large checkpoint is written while exchanges go on, so its blocks may be newer than its count of exchanges."""
    monkeypatch.setattr("gossip.swarm.mixing.selection.EXACT_MAX", 5)
    i, j = pair(new_store, seed=1)
    counters = i.replica.counters()
    for _ in range(3):
        i.exchange_with(j)
    i.replica.restore_counters(counters)
    assert i.offer(1 / 3).blocks.size == BLOCKS // 3


# -- Open offers and late answers ----------------------------------------------------------------------


def test_giving_up_an_offer_twice_releases_its_blocks_only_once(new_store: NewStore) -> None:
    i, _ = pair(new_store, seed=1)
    assert i.offer(exchange_id=1) is not None
    assert i.offer(exchange_id=2) is None
    assert (i.replica.in_flight == 1).all()
    i.replica.give_up(1)
    assert i.offer(exchange_id=3) is not None
    i.replica.give_up(1)
    assert (i.replica.in_flight == 1).all(), "the blocks must stay in flight for the newer offer"


def test_late_answer_keeps_the_sum(new_store: NewStore) -> None:
    """A late answer is scaled by its own offer's ranges, even if our ranges have changed since."""
    i, j = pair(new_store, seed=2)
    before = total(i, j)
    answer, _ = j.respond(i.offer(exchange_id=1))
    i.replica.give_up(1)
    for _ in range(5):
        i.exchange_with(j)
    assert i.offer(exchange_id=2) is not None
    i.apply(answer, 1)
    assert np.abs(total(i, j) - before).max() <= 1e-5
    assert (i.replica.in_flight == 1).all(), "the blocks must stay in flight for the newer offer"


@pytest.mark.parametrize("is_late", [True, False], ids=["late", "in time"])
def test_late_answer_applies_its_update_and_drops_its_moments(new_store: NewStore, is_late: bool) -> None:
    i, j = adam_member(new_store, 1, np.ones(DIM)), adam_member(new_store, 2, np.linspace(0.1, 2, DIM))
    before = total(i, j)
    distance = norm(i.x - j.x)
    squares = i.adam.squares.copy()
    answer, _ = j.respond(i.offer(with_square_means=True))
    assert answer.momentum is not None
    if is_late:
        i.replica.give_up(1)
    assert i.apply(answer).momentum_mixed == (0 if is_late else BLOCKS)
    assert np.array_equal(i.adam.squares, squares) == is_late
    assert np.abs(total(i, j) - before).max() <= SUM_TOLERANCE and norm(i.x - j.x) < 0.5 * distance


@pytest.mark.parametrize("is_forgotten", [False, True], ids=["applied", "forgotten"])
def test_answer_to_a_closed_exchange_raises(new_store: NewStore, is_forgotten: bool) -> None:
    i, j = pair(new_store)
    answer, _ = j.respond(i.offer())
    if is_forgotten:
        i.replica.forget(1)
    else:
        i.apply(answer)
    before = i.x.copy()
    with pytest.raises(InvariantError, match="is not open"):
        i.replica.apply(1, Incoming(answer))
    assert np.array_equal(i.x, before) and not i.replica.in_flight.any()


def test_answer_to_another_offer_raises(new_store: NewStore) -> None:
    i, j = pair(new_store, seed=3)
    answer, _ = j.respond(i.offer(exchange_id=1))
    i.offer(1 / 3, exchange_id=2, skip_in_flight=False)
    with pytest.raises(InvariantError, match="to an offer of 4"):
        i.replica.apply(2, Incoming(answer))


def test_simultaneous_offers_average_each_block_once(new_store: NewStore) -> None:
    """If both exchanges moved a block half way, the members would swap their values."""
    i, j = pair(new_store)
    before = total(i, j)
    distances = norm(i.rows - j.rows, axis=1)
    rows = i.rows.copy()
    i_offer, j_offer = i.offer(0.5), j.offer()
    answer_to_j, _ = i.respond(j_offer, crossing=[1, 99])  # an id that is not open is ignored
    assert np.flatnonzero((i.rows == rows).all(1)).tolist() == i_offer.blocks.tolist()
    answer_to_i, _ = j.respond(i_offer)
    assert i.apply(answer_to_i).failed == j.apply(answer_to_j).failed == 0
    assert np.abs(total(i, j) - before).max() <= SUM_TOLERANCE
    assert (norm(i.rows - j.rows, axis=1) < 0.5 * distances).all()


# -- Ranges, and blocks that are not finite ------------------------------------------------------------


@pytest.mark.parametrize("bad", [np.nan, np.inf, 1.5 * MAGNITUDE_MAX])
def test_block_that_is_not_finite_is_neither_offered_nor_mixed(new_store: NewStore, bad: float) -> None:
    i, j = pair(new_store, seed=4)
    i.rows[5, 17] = bad
    i_before, j_before = i.rows[5].copy(), j.rows[5].copy()
    assert i.offer().blocks.tolist() == [block for block in range(BLOCKS) if block != 5]
    answer, stats = i.respond(j.offer())
    assert np.flatnonzero(answer.failed).tolist() == [5]
    assert stats.failed == j.apply(answer).failed == 1
    assert np.array_equal(i.rows[5], i_before, equal_nan=True) and np.array_equal(j.rows[5], j_before)
    i.x[:] = bad
    assert i.offer(exchange_id=2, skip_in_flight=False) is None


def test_non_finite_block_is_averaged_again_after_the_user_repairs_it(new_store: NewStore) -> None:
    i, j = pair(new_store, seed=4)
    good = i.rows[5].copy()
    i.rows[5, 17] = np.nan
    assert j.exchange_with(i).offerer.failed == 1
    i.rows[5] = good
    for _ in range(3):
        i.exchange_with(j)
    assert norm(i.rows[5] - j.rows[5]) < 0.5 * 0.01 * np.sqrt(2 * BLOCK)


def test_offer_with_a_far_wider_range_is_refused(new_store: NewStore) -> None:
    i, j = pair(new_store, seed=5)
    offer = i.offer()
    before = j.x.copy()
    _, stats = j.respond(replace(offer, range_codes=offer.range_codes + np.uint8(40)))
    assert stats.refused == stats.failed == BLOCKS
    assert np.array_equal(j.x, before)


def test_answer_with_the_widest_range_code_widens_ranges_by_a_tenth_at_most(new_store: NewStore) -> None:
    subject, liar, honest, *_ = swarm(new_store, diverged=0)
    subject.step(1e-3)
    answer, _ = liar.respond(subject.offer(), subject.key)
    before = subject.ranges.copy()
    subject.apply(replace(answer, range_codes=np.full(BLOCKS, RANGE_CODE_MAX, np.uint8)), peer=liar.key)
    assert (subject.ranges / before).max() == pytest.approx(GROWTH_MAX) == 1.1
    subject.step(1e-3)
    assert subject.exchange_with(honest).offerer.failed == 0


def test_distant_blocks_are_unchanged_until_their_ranges_have_grown(new_store: NewStore) -> None:
    i, j = pair(new_store)
    j.replica.downloads.load(ALL_BLOCKS, i.rows + np.float32(0.2), np.zeros(BLOCKS, np.uint8))
    i_before, j_before = i.x.copy(), j.x.copy()
    assert i.exchange_with(j).offerer.failed == BLOCKS
    assert np.array_equal(i.x, i_before) and np.array_equal(j.x, j_before)
    failed = [i.exchange_with(j).offerer.failed for _ in range(6)]
    assert failed[-1] == 0 and np.abs(i.x - j.x).max() < 0.05


# -- Repair of blocks that no peer can read ------------------------------------------------------------

DIVERGED_BLOCK = 3


def swarm(new_store: NewStore, size: int = 5, diverged: int = 1, noise_rms: float = 12.0) -> list[Member]:
    """Return members with adapted ranges. The first `diverged` members get identical noise in DIVERGED_BLOCK."""
    start = np.random.default_rng(0).normal(0, 0.1, DIM)
    members = [Member(new_store, start, seed) for seed in range(size)]
    for _ in range(3):
        for member in members:
            member.step(1e-3)
        for number, member in enumerate(members):
            member.exchange_with(members[(number + 1) % size])
    for member in members[:diverged]:
        member.rows[DIVERGED_BLOCK] += np.random.default_rng(9).normal(0, noise_rms, BLOCK).astype(np.float32)
    return members


def offer_to_malicious_peer(member: Member, fraction: float = 1.0) -> MixStatistics:
    """Exchange with a peer that fails every block, and sends 1e6 for any requested values."""
    offer = member.offer(fraction)
    n = offer.blocks.size
    requested = offer.offered.requested_copies
    copies = (
        Copies(np.full(requested, 1e6, np.float32), np.full(requested * BLOCK, 127, np.int8)) if requested else None
    )
    answer = Answer(np.full(n, 100, np.uint8), np.ones(n, np.bool_), np.zeros(n * BLOCK, np.int8), copies=copies)
    return member.apply(answer, peer=b"liar")


def test_noisy_block_is_repaired_within_four_rounds_of_training(new_store: NewStore) -> None:
    subject, *others = members = swarm(new_store, noise_rms=0.3)
    for number, peer in enumerate(others):
        for member in members:
            member.step(1e-3)
        subject.exchange_with(peer)
        peer.exchange_with(subject)
        peer.exchange_with(others[(number + 1) % len(others)])
    assert all((subject.rows[DIVERGED_BLOCK] - peer.rows[DIVERGED_BLOCK]).std() < 0.005 for peer in others)


def test_lost_block_is_replaced_in_the_next_exchange(new_store: NewStore) -> None:
    subject, *others = swarm(new_store)
    before = [peer.rows[DIVERGED_BLOCK].copy() for peer in others]
    for peer in others[:LOST_AFTER_FAILURES]:
        subject.exchange_with(peer)
    assert subject.replica.coder.lost_blocks().tolist() == [DIVERGED_BLOCK]
    assert np.abs(subject.rows[DIVERGED_BLOCK]).max() > 5
    stats = subject.exchange_with(others[0]).offerer
    peer_values = others[0].rows[DIVERGED_BLOCK]
    assert stats.replaced_blocks == (DIVERGED_BLOCK,) and stats.failed == 0
    assert np.abs(subject.rows[DIVERGED_BLOCK] - peer_values).max() < np.abs(peer_values).max() / 250
    assert all(np.abs(peer.rows[DIVERGED_BLOCK] - old).max() < 0.1 for peer, old in zip(others, before, strict=True))
    assert subject.exchange_with(others[1]).offerer.failed == 0 and not subject.replica.coder.lost_blocks().size


def test_lost_block_is_replaced_when_offers_hold_a_part_of_the_model(new_store: NewStore) -> None:
    """In a partial offer, the block's position in the message differs from its index in the model."""
    subject, *others = swarm(new_store)
    replacements = [subject.exchange_with(others[number % 3], 1 / 6).offerer.replaced_blocks for number in range(10)]
    assert replacements.count((DIVERGED_BLOCK,)) == 1
    assert np.abs(subject.x - others[0].x).max() < 0.02


def test_diverged_block_is_detected_although_one_peer_has_the_same_values(new_store: NewStore) -> None:
    """Two members with the same diverged block can always decode each other's copy.

    These successes must not keep resetting the block's count of failures.
    """
    subject, twin, *others = swarm(new_store, diverged=2)
    for _ in range(3):
        subject.ranges[DIVERGED_BLOCK] = twin.ranges[DIVERGED_BLOCK] = 0.5
        subject.exchange_with(twin)
    for peer in [others[0], twin, others[0], twin, others[1], twin, others[2]]:
        assert subject.exchange_with(peer).offerer.failed == (peer is not twin)
    assert subject.exchange_with(others[0]).offerer.replaced_blocks == (DIVERGED_BLOCK,)


def test_peer_sends_no_copy_of_a_block_that_is_lost_there_too(new_store: NewStore) -> None:
    """If the peer sends no copy, the block is offered normally until three more peers have failed to decode it."""
    subject, other, *rest = swarm(new_store, diverged=2)
    for peer in rest:
        subject.exchange_with(peer)
        other.exchange_with(peer)
    assert subject.exchange_with(other).offerer.replaced_blocks == () and not subject.replica.coder.lost_blocks().size
    for peer in rest:
        subject.exchange_with(peer)
    assert subject.exchange_with(rest[0]).offerer.replaced_blocks == (DIVERGED_BLOCK,)


@pytest.mark.parametrize("fraction", [1.0, 0.25])
def test_pair_with_a_diverged_block_converges_without_repair(new_store: NewStore, fraction: float) -> None:
    """Neither member can know which of them has diverged, so they widen their ranges and average the block."""
    subject, other = swarm(new_store, 2, noise_rms=0.3)
    assert converges(subject, other, fraction, rounds=100, distance=1e-3)


def max_weight_with_malicious_peer(new_store: NewStore, seed: int, rounds: int) -> float:
    """Train beside a peer that fails every block, and return the largest absolute weight.

    The run is long enough for the malicious failures to coincide with accidental failures of honest peers.
    """
    rng = np.random.default_rng(seed)
    members = swarm(new_store, 3, diverged=0)
    for _ in range(rounds):
        for member in members:
            member.step(1e-3)
            if (peer := members[rng.integers(3)]) is member:
                offer_to_malicious_peer(member, 0.25)
            else:
                member.exchange_with(peer, 0.25)
    return max(np.abs(member.x).max() for member in members)


def test_malicious_peer_cannot_replace_a_block(new_store: NewStore) -> None:
    assert max_weight_with_malicious_peer(new_store, seed=1, rounds=50) < 2


def test_copy_far_larger_than_the_lost_block_is_not_taken(new_store: NewStore) -> None:
    """The peer that is asked for its values may be a liar."""
    subject, *others = swarm(new_store)
    for peer in others[:LOST_AFTER_FAILURES]:
        subject.exchange_with(peer)
    assert subject.replica.coder.lost_blocks().size
    assert offer_to_malicious_peer(subject).replaced_blocks == () and np.abs(subject.x).max() < 100


def request_copy(subject: Member, peers: list[Member]) -> bool:
    """Let the peers fail to decode DIVERGED_BLOCK, then ask one for its values. Return whether they were taken."""
    for peer in peers[:LOST_AFTER_FAILURES]:
        subject.exchange_with(peer)
    assert subject.replica.coder.lost_blocks().tolist() == [DIVERGED_BLOCK]
    return bool(subject.exchange_with(peers[0]).offerer.replaced_blocks)


def test_each_refused_copy_doubles_the_limit_until_one_is_taken(new_store: NewStore) -> None:
    """A slow member's weights lag behind while the swarm's grow, so that every honest copy is too large at first."""
    subject, *others = members = swarm(new_store, diverged=0)
    for _ in range(2):  # the limit must start anew
        values = 6 * subject.rows[DIVERGED_BLOCK]
        for peer in others:
            peer.rows[DIVERGED_BLOCK] = values
        for member in members:
            member.ranges[DIVERGED_BLOCK] = 1e-3
        assert [request_copy(subject, others) for _ in range(3)] == [False, False, True]
        assert np.abs(subject.rows[DIVERGED_BLOCK] - values).max() < np.abs(values).max() / 250


def test_unreadable_offers_never_make_a_block_lost(new_store: NewStore) -> None:
    subject, *liars = swarm(new_store, diverged=0)
    for number, liar in enumerate(liars * 3):
        offer = liar.offer(exchange_id=number, skip_in_flight=False)
        assert subject.respond(replace(offer, checks=offer.checks + np.uint16(1)), liar.key)[1].failed == BLOCKS
    assert not subject.replica.coder.lost_blocks().size


# -- The defence ---------------------------------------------------------------------------------------


def accept_only(member: Member, share: float) -> None:
    """Make the member's defence accept only this share of every update."""
    policy = member.replica.policy
    policy.use_common_samples(lambda samples: 1.0, None)
    policy.trust.accepted_share = lambda update: share


def add_near_peers(member: Member) -> None:
    """Record a small distance for three peers, so that a more distant one is an outlier."""
    for number in range(3):
        member.replica.policy.is_near(bytes([number]), Distance(1e-4), lambda: 1.0)


@pytest.mark.parametrize("outlier_offers", [True, False])
def test_outlier_is_ignored_and_still_moves_towards_the_healthy_member(
    new_store: NewStore, outlier_offers: bool
) -> None:
    outlier, healthy = pair(new_store, seed=2)
    add_near_peers(healthy)
    before = healthy.x.copy()
    distance = norm(outlier.x - healthy.x)
    stats = outlier.exchange_with(healthy).responder if outlier_offers else healthy.exchange_with(outlier).offerer
    assert not stats.is_fully_accepted and np.abs(healthy.x - before).max() <= SUM_TOLERANCE
    assert norm(outlier.x - healthy.x) < 0.7 * distance


def test_clipping_keeps_its_fraction_of_an_update(new_store: NewStore) -> None:
    moved = {}
    for fraction in (1.0, 0.25):
        offerer, responder = pair(new_store, seed=2)
        responder.replica.policy.outliers.clipped_fraction = lambda *_, fraction=fraction: fraction
        before = responder.x.copy()
        offerer.exchange_with(responder)
        moved[fraction] = np.count_nonzero(np.abs(responder.x - before) > SUM_TOLERANCE)
    assert moved[0.25] / moved[1.0] == pytest.approx(0.25, abs=0.05)


@pytest.mark.parametrize("is_suspect", [False, True])
def test_distant_running_statistics_make_only_a_suspect_an_outlier(new_store: NewStore, is_suspect: bool) -> None:
    """With non-IID data, honest members' running statistics are much further apart than their weights."""
    i, j = pair(new_store, seed=3, movement=1e-4)
    add_near_peers(j)
    j.replica.policy.suspects = [i.key] if is_suspect else []
    j.replica.has_statistics[0] = True
    i.rows[0] += np.random.default_rng(0).normal(0, 0.1, BLOCK).astype(np.float32)
    i.ranges[0] = j.ranges[0] = 0.8
    before = j.rows[0].copy()
    assert i.exchange_with(j).responder.is_fully_accepted != is_suspect
    assert (norm(j.rows[0] - before) > 0.1) != is_suspect


@pytest.mark.parametrize("fraction", [1.0, 0.5])
def test_responder_that_drops_part_of_an_update_keeps_the_sum(new_store: NewStore, fraction: float) -> None:
    """The answer contains only the accepted part of the update, so both members move by the same amount."""
    i, j = pair(new_store, seed=2)
    accept_only(j, 0.1)
    before = total(i, j)
    j_before = j.x.copy()
    distance = norm(i.x - j.x)
    stats = i.exchange_with(j, fraction).responder
    assert not stats.is_fully_accepted and stats.failed == 0
    assert 0 < norm(j.x - j_before) < 0.1 * distance
    assert np.abs(total(i, j) - before).max() <= 1e-5


def test_offerer_that_drops_part_of_an_update_changes_the_sum(new_store: NewStore) -> None:
    """The responder has already moved.

    Each of the offerer's coordinates then either moves by the opposite amount, or is unchanged.
    """
    i, j = pair(new_store, seed=2, movement=0.0)
    accept_only(i, 0.6)
    i.x += np.float32(0.01)
    before = total(i, j)
    i_before = i.x.copy()
    assert not i.exchange_with(j).offerer.is_fully_accepted
    keeps_sum, is_unchanged = (np.abs(residual) < 1e-6 for residual in (total(i, j) - before, i.x - i_before))
    assert (keeps_sum | is_unchanged).all() and 0.1 < keeps_sum.mean() < 0.9
    assert i.replica.answers_not_fully_applied == 1


def test_moments_are_dropped_when_the_defence_drops_their_update(new_store: NewStore) -> None:
    i, j = adam_member(new_store, 1, np.ones(DIM)), adam_member(new_store, 2, np.linspace(0.1, 2, DIM))
    add_near_peers(j)
    squares = j.adam.squares.copy()
    stats = i.exchange_with(j, with_moments=True)
    assert stats.offerer.momentum_mixed == stats.responder.momentum_mixed == 0
    assert np.array_equal(j.adam.squares, squares)


# -- Blocks of a coarse download -----------------------------------------------------------------------


def donor_and_coarse_newcomer(new_store: NewStore, noise: float) -> tuple[Member, Member]:
    donor, newcomer = pair(new_store, movement=1.2 * noise)
    values = donor.rows + np.random.default_rng(1).normal(0, noise, donor.rows.shape).astype(np.float32)
    newcomer.replica.downloads.load(
        ALL_BLOCKS, values, np.zeros(BLOCKS, np.uint8), noise=np.full(BLOCKS, noise, np.float32)
    )
    return donor, newcomer


def test_coarse_block_is_not_offered_and_is_refined_without_moving_the_peer(new_store: NewStore) -> None:
    donor, newcomer = donor_and_coarse_newcomer(new_store, 1e-3)
    before = donor.x.copy()
    assert newcomer.offer() is None
    donor.exchange_with(newcomer)
    assert np.array_equal(donor.x, before) and (newcomer.x - before).std() < 0.7e-3
    assert newcomer.offer().blocks.size == BLOCKS


def test_coarse_block_is_averaged_once_it_has_moved_further_than_its_error(new_store: NewStore) -> None:
    donor, newcomer = donor_and_coarse_newcomer(new_store, 1e-3)
    newcomer.rows[7] += np.random.default_rng(2).normal(0, 2.5e-3, BLOCK).astype(np.float32)
    assert newcomer.offer().blocks.tolist() == [7]
    before = donor.rows.copy()
    donor.exchange_with(newcomer)
    assert np.flatnonzero((donor.rows != before).any(1)).tolist() == [7]


# -- Adam's second moments -----------------------------------------------------------------------------


def adam_member(new_store: NewStore, seed: int, sizes: np.ndarray) -> Member:
    """Return a member with gradients of these sizes, after a step from the common start."""
    member = Member(new_store, np.random.default_rng(0).normal(size=DIM), seed, Adam.of(seed, sizes))
    member.sign_step(0.01)
    return member


def exchange_moments(subject: Member, other: Member) -> int:
    """Run an exchange, and return the number of blocks whose moments were averaged."""
    stats = subject.exchange_with(other, with_square_means=True)
    assert stats.offerer.momentum_mixed == stats.responder.momentum_mixed
    return stats.offerer.momentum_mixed


def forge_moments(victim: Member, liar: Member, code: int) -> None:
    for _ in range(40):
        offer = liar.offer(with_square_means=True)
        forged = SquareMeans(np.full((BLOCKS, GROUPS), code, np.uint8))
        liar.apply(replace(victim.respond(replace(offer, momentum=forged))[0], momentum=None))
    assert victim.replica.counts.momentum_mixed > 30 * BLOCKS


# Gradient scales, one for each parameter.
RANDOM_GRADIENT_SCALES = np.exp2(np.random.default_rng(5).uniform(-6, 0, DIM))
FIRST_HALF_TINY = np.repeat([1e-4, 1.0], DIM // 2)


def test_second_moments_are_averaged_in_groups_and_keep_their_shape_within_each(new_store: NewStore) -> None:
    i, j = adam_member(new_store, 1, np.linspace(0.1, 1, DIM)), adam_member(new_store, 2, RANDOM_GRADIENT_SCALES)
    peer_squares, before = (member.adam.squares.reshape(-1, BLOCK // GROUPS).copy() for member in (i, j))
    assert exchange_moments(i, j) == BLOCKS
    after = j.adam.squares.reshape(before.shape)
    expected = (before.mean(1) + peer_squares.mean(1) / peer_squares.mean() * before.mean()) / 2
    np.testing.assert_allclose(after.mean(1), expected, rtol=0.2)  # means are quantised in steps of a factor of 1.4
    factors = after / before
    is_unclipped = after < 0.99 * before.max()
    assert np.nanmedian(np.nanstd(np.where(is_unclipped, factors, np.nan), 1)) < 1e-4


@pytest.mark.parametrize("scale", [1.0, 1e-3])
def test_second_moments_reach_a_member_without_gradients(new_store: NewStore, scale: float) -> None:
    """This also holds if the member's loss is a thousandth of the peer's, as with mean instead of sum reduction."""
    member = adam_member(new_store, 1, scale * FIRST_HALF_TINY)
    other = adam_member(new_store, 2, FIRST_HALF_TINY[::-1])
    before = member.adam.squares.copy()
    for _ in range(12):
        assert exchange_moments(member, other) == BLOCKS
    roots = np.sqrt(member.adam.squares / before)
    assert np.median(roots[: DIM // 2]) > 3_000, "the tiny moments should grow to the size of the other half"
    assert 0.3 < np.median(roots[DIM // 2 :]) < 1.1


@pytest.mark.parametrize("code", [0, 200])
def test_forged_second_moments_never_exceed_our_largest(new_store: NewStore, code: int) -> None:
    """Larger second moments mean smaller steps, so without this limit a peer could stall our training."""
    victim = adam_member(new_store, 1, RANDOM_GRADIENT_SCALES)
    largest = victim.adam.squares.max()
    forge_moments(victim, adam_member(array_store, 2, np.ones(DIM)), code)
    # A streamed model's groups are scaled as a whole, so only their means are bounded.
    squares = victim.adam.squares.reshape(-1, BLOCK // GROUPS if victim.replica.store.is_streamed else 1).mean(1)
    assert np.isfinite(squares).all() and squares.max() <= 1.001 * largest


@pytest.mark.parametrize("code", [0, 200])
def test_forged_second_moments_keep_steps_within_four_learning_rates(new_bounding_store: NewStore, code: int) -> None:
    victim = adam_member(new_bounding_store, 1, RANDOM_GRADIENT_SCALES)
    forge_moments(victim, adam_member(array_store, 2, np.ones(DIM)), code)
    assert victim.adam.step_lengths().max() < 4.004


def test_steps_exceed_the_learning_rate_where_only_we_have_a_gradient(new_store: NewStore) -> None:
    """Otherwise the mean model would learn this member's classes more slowly the more members there are."""
    member, other = adam_member(new_store, 1, FIRST_HALF_TINY[::-1]), adam_member(new_store, 2, FIRST_HALF_TINY)
    member.adam.means[:] = np.sqrt(member.adam.squares / (1 - BETAS[1] ** STEPS))
    exchange_moments(member, other)
    assert np.median(member.adam.step_lengths()[: DIM // 2]) == pytest.approx(2**0.5, rel=0.1)


def test_second_moments_are_neither_sent_nor_taken_before_the_first_step(new_store: NewStore) -> None:
    newcomer, other = adam_member(new_store, 1, np.zeros(DIM)), adam_member(new_store, 2, np.ones(DIM))
    assert newcomer.offer(with_square_means=True).momentum is None
    assert exchange_moments(other, newcomer) == 0 and not newcomer.adam.squares.any()


# -- A swarm -------------------------------------------------------------------------------------------


def test_block_that_moves_far_more_than_the_median_stays_readable(new_store: NewStore) -> None:
    """A block that moves a thousand times further than the median needs a range far above 16 x the median."""
    rng = np.random.default_rng(6)
    i, j = (Member(new_store, np.ones(DIM), seed) for seed in (1, 2))
    scale = np.full(DIM, 1e-4)
    scale[:BLOCK] = 0.1
    for _ in range(100):
        for member in (i, j):
            member.x += (scale * rng.normal(size=DIM)).astype(np.float32)
        i.exchange_with(j)
    differences = np.abs(i.x - j.x)
    assert differences[:BLOCK].max() < 10 * 0.1
    assert differences[BLOCK:].max() < 10 * 1e-4


def test_member_that_is_left_out_for_long_still_converges(new_store: NewStore) -> None:
    """Three members average among themselves for a long time before the fourth takes part.

    Their ranges shrink as they converge, but must stay wide enough for them to average with the fourth member.
    """
    rng = np.random.default_rng(1)
    start = rng.normal(size=DIM)
    members = [Member(new_store, start, seed) for seed in range(4)]
    for member in members:
        member.step(0.3)
    for count in (3, 4):
        for _ in range(10):
            for number in range(count):
                members[number].exchange_with(members[(number + int(rng.integers(1, count))) % count])
    mean = total(*members) / 4
    assert max(norm(member.x - mean) for member in members) < 0.02 * norm(mean)


def test_exchange_counts_add_up(new_store: NewStore) -> None:
    members = swarm(new_store, 4, diverged=0)
    members[0].x[0] = np.nan
    members[1].exchange_with(members[0])
    counts = [member.replica.counts for member in members]
    # `swarm` has run 3 rounds of 4 exchanges, and this test has added one exchange.
    for name in ("offers", "answers", "applied"):
        assert sum(getattr(member_counts, name) for member_counts in counts) == 13
    assert (
        sum(member_counts.blocks_mixed + member_counts.blocks_failed for member_counts in counts) == 2 * 13 * BLOCKS
    ), "both members of an exchange count its blocks"
    assert all(member_counts.blocks_failed and member_counts.failed_share for member_counts in counts[:2])
    for member in members:
        assert not member.replica.in_flight.any()
        assert 0 <= member.replica.counts.failed_share < 1
        assert member.replica.counters()["range_median"] > RANGES[1]
