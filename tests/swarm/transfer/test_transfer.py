"""Tests model downloads, in both encodings (8 bits, or differences from the initial weights) and on both stores.

If a fragment is *audited*, the newcomer keeps every donor's copy. It compares the donors by a quadratic loss. The two
parameter stores are `ArrayStore` and, for large models, `DeviceStore`. A model in a `DeviceStore` is called *streamed*.
"""

from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from gossip.codec.difference import is_difference
from gossip.codec.fragment import fragment_count
from gossip.kernels.blocks import BLOCK
from gossip.swarm.mixing.array_store import ArrayStore, ExternalOptimizerState
from gossip.swarm.protocol.interface.events import DonorsCompared
from gossip.swarm.protocol.interface.messages import FragmentRequest
from gossip.swarm.protocol.newcomers.donor_check import distrusted_donors
from gossip.swarm.transfer.differences import Differences, starting_weights
from gossip.swarm.transfer.files import ModelStorageFormat
from gossip.swarm.transfer.transfer import Fragments, ModelTransfer, assemble_into, rows_reader
from tests.swarm.mixing.members import Member, NewStore, array_store, device_store

# The public keys of two donors.
A = b"a" * 32
B = b"b" * 32
BLOCKS = 100
ALL_FRAGMENTS = range(fragment_count(BLOCKS))
FIRST_HALF = ALL_FRAGMENTS[:2]
SECOND_HALF = ALL_FRAGMENTS[2:]
START = np.random.default_rng(0).normal(0, 0.1, BLOCKS * BLOCK).astype(np.float32)
TO_OPTIMUM = np.random.default_rng(1).normal(0, 0.05, START.size).astype(np.float32)  # from the start to the optimum
ERROR_MAX = 0.005  # largest rounding error of a value, in either encoding


def quadratic_loss(model: Fragments) -> float:
    """Return a loss that is 1 at the start, and 0 at the optimum."""
    x = assemble_into(model, np.empty_like(START))
    return float(np.sum(np.square(x - START - TO_OPTIMUM)) / np.sum(np.square(TO_OPTIMUM)))


class Endpoint:
    """A member whose model lies at the fraction `progress` of the distance from the start to the optimum.

    A `progress` far above 1 gives the bad model of a malicious donor.
    """

    def __init__(self, new_store: NewStore, asks_for_differences: bool, folder: Path, progress: float) -> None:
        self.member = Member(new_store, START)
        self.asks_for_differences = asks_for_differences
        self.x = self.member.x
        self.read = rows_reader(self.member.x)
        self.is_streamed = new_store is device_store
        differences = None
        if asks_for_differences or self.is_streamed:  # a streamed model always keeps its starting weights
            start = starting_weights(ModelStorageFormat(BLOCKS, BLOCKS, False), self.read, folder, 1)
            differences = Differences(start, self.read, is_coarse=self.is_streamed)
        self.transfer = ModelTransfer(self.member.replica, differences)
        self.x += np.float32(progress) * TO_OPTIMUM

    def fetch(
        self, donor: Endpoint, key: bytes, fragments: Iterable[int] = ALL_FRAGMENTS, keeps_all_copies: bool = False
    ) -> None:
        requests = self.transfer.requests()
        for index in fragments:
            request = requests[index] if self.asks_for_differences else FragmentRequest(index, b"")
            body = donor.transfer.encode(request).body
            assert is_difference(body) == self.asks_for_differences
            self.transfer.keep(key, index, body, keeps_all_copies)

    def compare(self, *donors: bytes) -> DonorsCompared:
        return self.transfer.compare_donors(donors, quadratic_loss, rows_reader(START))

    def accept(self) -> None:
        self.transfer.accept(self.read if self.is_streamed else None)


NewEndpoint = Callable[[float], Endpoint]


@pytest.fixture(
    params=[(array_store, False), (array_store, True), (device_store, False), (device_store, True)],
    ids=["array-8 bits", "array-differences", "device-8 bits", "device-differences"],
)
def new_endpoint(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[NewEndpoint]:
    endpoints: list[Endpoint] = []

    def new(progress: float) -> Endpoint:
        endpoints.append(Endpoint(*request.param, tmp_path, progress))
        return endpoints[-1]

    yield new
    for endpoint in endpoints:
        endpoint.transfer.drop()


def losses_by_donor(compared: DonorsCompared) -> dict[bytes, Any]:
    """Map each donor to the loss with its fragments, and the loss without them."""
    return {entry.peer: (entry.loss, entry.loss_without) for entry in compared.losses}


def test_accepted_download_has_each_donors_fragments(new_endpoint: NewEndpoint) -> None:
    newcomer = new_endpoint(0.0)
    first = new_endpoint(1.0)
    second = new_endpoint(0.8)
    newcomer.fetch(first, A, FIRST_HALF)
    newcomer.fetch(second, B, SECOND_HALF)
    newcomer.compare(A, B)
    compared = assemble_into(newcomer.transfer.compared_model(newcomer.read), np.empty_like(START))
    newcomer.accept()
    expected = np.append(first.x[: 64 * BLOCK], second.x[64 * BLOCK :])
    assert np.abs(newcomer.x - expected).max() < ERROR_MAX and np.array_equal(newcomer.x, compared)


@pytest.mark.filterwarnings("error")
def test_download_replaces_a_diverged_model_without_a_warning(new_endpoint: NewEndpoint) -> None:
    diverged, donor = new_endpoint(1e25), new_endpoint(1.0)
    diverged.fetch(donor, A)
    diverged.compare(A)
    diverged.accept()
    assert np.abs(diverged.x - donor.x).max() < ERROR_MAX


def test_loss_without_a_donor_uses_untrained_values_for_that_donors_fragments(new_endpoint: NewEndpoint) -> None:
    newcomer, donor = new_endpoint(0.0), new_endpoint(1.0)
    newcomer.fetch(donor, A, FIRST_HALF)
    newcomer.fetch(donor, B, SECOND_HALF)
    compared = newcomer.compare(A, B)
    assert compared.untrained == pytest.approx(1.0)
    # A has sent 64 of the 100 blocks, and B the other 36.
    assert losses_by_donor(compared) == {A: pytest.approx((0, 0.64), abs=0.02), B: pytest.approx((0, 0.36), abs=0.02)}


@pytest.mark.parametrize("order", [(A, B), (B, A)], ids=["better first", "better last"])
def test_better_donor_wins_when_both_send_a_fragment(new_endpoint: NewEndpoint, order: tuple[bytes, bytes]) -> None:
    newcomer = new_endpoint(0.0)
    donors = {A: new_endpoint(1.0), B: new_endpoint(0.5)}
    for key in order:
        newcomer.fetch(donors[key], key, keeps_all_copies=True)
    compared = newcomer.compare(*order)
    losses = losses_by_donor(compared)
    assert losses[A][0] == losses[B][1] < losses[B][0] == losses[A][1] < compared.untrained
    assert distrusted_donors(compared) == []
    newcomer.accept()
    assert np.abs(newcomer.x - donors[A].x).max() < ERROR_MAX


def test_fragment_that_is_not_audited_replaces_the_earlier_copy(new_endpoint: NewEndpoint) -> None:
    newcomer, later = new_endpoint(0.0), new_endpoint(0.5)
    newcomer.fetch(new_endpoint(1.0), A)
    newcomer.fetch(later, B)
    assert losses_by_donor(newcomer.compare(A, B))[B] == pytest.approx((0.25, 1.0), abs=0.01)
    newcomer.accept()
    assert np.abs(newcomer.x - later.x).max() < ERROR_MAX


@pytest.mark.parametrize("progress", [10.0, 1_000.0])
def test_malicious_donor_is_detected_and_its_fragments_are_fetched_again(
    new_endpoint: NewEndpoint, progress: float
) -> None:
    """Only the malicious donor has sent the second half. Even untrained values in that half give a far lower loss."""
    newcomer, donor = new_endpoint(0.0), new_endpoint(1.0)
    newcomer.fetch(donor, A, FIRST_HALF)
    newcomer.fetch(new_endpoint(progress), B, SECOND_HALF)
    assert distrusted_donors(newcomer.compare(A, B)) == [B]
    newcomer.fetch(donor, A, SECOND_HALF)
    assert distrusted_donors(newcomer.compare(A)) == []
    newcomer.accept()
    assert np.abs(newcomer.x - donor.x).max() < ERROR_MAX


@pytest.mark.parametrize(("progress", "expected"), [(1.0, []), (1_000.0, [A])])
def test_loss_without_the_only_donor_is_the_untrained_loss(
    new_endpoint: NewEndpoint, progress: float, expected: list[bytes]
) -> None:
    newcomer = new_endpoint(0.0)
    newcomer.fetch(new_endpoint(progress), A, keeps_all_copies=True)
    compared = newcomer.compare(A)
    assert losses_by_donor(compared)[A][1] == compared.untrained == pytest.approx(1.0)
    assert distrusted_donors(compared) == expected


@pytest.mark.parametrize("order", [(A, B), (B, A)], ids=["liar last", "liar first"])
def test_audited_copy_of_a_distrusted_donor_is_not_loaded(
    new_endpoint: NewEndpoint, order: tuple[bytes, bytes]
) -> None:
    newcomer = new_endpoint(0.0)
    donors = {A: new_endpoint(1.0), B: new_endpoint(1_000.0)}
    for key in order:
        newcomer.fetch(donors[key], key, keeps_all_copies=True)
    assert distrusted_donors(newcomer.compare(A, B)) == [B]
    newcomer.compare(A)
    newcomer.accept()
    assert np.abs(newcomer.x - donors[A].x).max() < ERROR_MAX


def test_dropped_download_leaves_the_local_model_unchanged(new_endpoint: NewEndpoint) -> None:
    """After a download is dropped, neither its fragments nor fragments that arrive later may change the model."""
    restarted, liar = new_endpoint(0.3), new_endpoint(1_000.0)
    x, ranges = restarted.x.copy(), restarted.member.ranges.copy()
    restarted.fetch(liar, A, FIRST_HALF, keeps_all_copies=True)
    restarted.compare(A)
    assert np.array_equal(restarted.x, x)
    restarted.transfer.drop()
    restarted.fetch(liar, A, SECOND_HALF)
    assert np.array_equal(restarted.x, x) and np.array_equal(restarted.member.ranges, ranges)
    restarted.accept()
    assert np.array_equal(restarted.x, x), "no donor was compared since the download was dropped"


@pytest.mark.parametrize("is_accepted", [True, False], ids=["accepted", "dropped"])
def test_member_frees_its_fragments_and_serves_newcomers_again_after_a_download(
    new_endpoint: NewEndpoint, is_accepted: bool
) -> None:
    newcomer = new_endpoint(0.0)
    newcomer.fetch(new_endpoint(1.0), A, keeps_all_copies=True)
    newcomer.compare(A)
    request = newcomer.transfer.requests()[0]
    bodies = newcomer.transfer._received_fragments
    assert newcomer.transfer.is_loading and newcomer.transfer.encode(request) is None
    if is_accepted:
        newcomer.accept()
    else:
        newcomer.transfer.drop()
    assert not newcomer.transfer.is_loading and newcomer.transfer.encode(request) is not None
    assert bodies._file.closed


def test_donor_withholds_a_fragment_that_is_not_finite(new_endpoint: NewEndpoint) -> None:
    donor = new_endpoint(1.0)
    donor.x[0] = np.nan
    is_served = [donor.transfer.encode(request) is not None for request in donor.transfer.requests()]
    assert is_served == [index > 0 for index in ALL_FRAGMENTS]


def test_newcomer_can_exchange_with_its_donor(new_endpoint: NewEndpoint) -> None:
    newcomer, donor = new_endpoint(0.0), new_endpoint(1.0)
    newcomer.fetch(donor, A)
    newcomer.compare(A)
    newcomer.accept()
    for _ in range(4):
        for endpoint in (donor, newcomer):
            endpoint.member.step(1e-3)
        stats = donor.member.exchange_with(newcomer.member).offerer
    assert stats.failed < 0.05 * BLOCKS
    assert np.linalg.norm(newcomer.x - donor.x) < 0.05 * np.linalg.norm(TO_OPTIMUM)


def test_download_in_8_bits_includes_momentum_and_quantisation_ranges() -> None:
    momentum = TO_OPTIMUM.copy()
    loaded = np.zeros_like(START)
    donor = Member(lambda x, *_: ArrayStore(x, ExternalOptimizerState(momentum)), START, 1)
    newcomer = Member(lambda x, *_: ArrayStore(x, ExternalOptimizerState(loaded)), np.zeros_like(START), 2)
    peer = Member(array_store, START, 3)
    for member in (donor, peer):
        member.step(1e-3)
    for _ in range(3):
        donor.exchange_with(peer)
    sender, receiver = ModelTransfer(donor.replica), ModelTransfer(newcomer.replica)
    for request in receiver.requests():
        receiver.keep(A, request.index, sender.encode(request).body, keeps_all_copies=False)
    receiver.compare_donors([A], None, rows_reader(START))
    receiver.accept()
    # Rounding to 8 bits changes a value by at most 1/254 of the largest magnitude.
    assert np.abs(newcomer.x - donor.x).max() <= np.abs(donor.x).max() / 253
    assert np.abs(loaded - momentum).max() <= np.abs(momentum).max() / 253
    assert np.array_equal(newcomer.replica.store.ref, newcomer.x)
    assert newcomer.ranges == pytest.approx(donor.ranges, rel=0.1)
    for _ in range(8):
        donor.exchange_with(newcomer)
    assert donor.replica.counts.failed_share < 0.8
    assert np.linalg.norm(donor.x - newcomer.x) < 0.01 * np.linalg.norm(donor.x)
