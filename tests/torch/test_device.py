"""Exchanges of a streamed model: they agree with the kernels, and only what is sent leaves the tensors' device."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: pip install 'gossip-sgd[torch]'")

from gossip.codec.answer import decode_answer, encode_answer  # noqa: E402
from gossip.kernels.second_moments import mix  # noqa: E402
from gossip.mixing.config import PolicyConfig  # noqa: E402
from gossip.mixing.mixer import Mixer  # noqa: E402
from gossip.mixing.second_moments import SecondMoments  # noqa: E402
from gossip.mixing.update import Update  # noqa: E402
from gossip.rule import Rule  # noqa: E402
from gossip.streaming.exchanges import StreamedReplica  # noqa: E402
from gossip.torch.blocks import TensorBlocks  # noqa: E402
from gossip.torch.parameters import user_model  # noqa: E402

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("torch")]


@pytest.fixture(autouse=True)
def streamed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gossip.streaming.limits.STREAMED_ABOVE", 0)


class Member:
    """Has made two steps of its own from common weights."""

    def __init__(self, seed: int, rows: int = 300, dtype: Any = torch.float32) -> None:
        torch.manual_seed(0)
        self.model = torch.nn.Linear(255, rows, dtype=dtype)
        self.optimizer = torch.optim.Adam(self.model.parameters(), 1e-3, eps=1e-4)
        self.device = user_model(self.model, self.optimizer, rule=Rule()).device
        self.replica, self.all = StreamedReplica(self.device, seed, PolicyConfig()), np.arange(rows, dtype=np.int32)
        self.replica._next, self.start = 0, self.x
        torch.manual_seed(100 + seed)  # not the random numbers of its rounding
        for _ in range(2):
            for each in self.model.parameters():
                each.grad = torch.randn_like(each)
            self.optimizer.step()
        self.device.check()

    @property
    def x(self) -> Any:
        return self.device.read(self.all)

    def offer_to(self, other: Member, fraction: float, with_moments: bool = False) -> Any:
        """Returns the blocks that were read."""
        offer = self.replica.offer(1, fraction, with_moments, 4)
        answer, _ = other.replica.respond(offer, (), with_moments, b"a")
        self.replica.apply(1, decode_answer(encode_answer(answer).body, offer.offered), b"b")
        return offer.blocks[~answer.failed]


@pytest.mark.parametrize("seed", range(5))
def test_blocks_are_read_and_written_across_tensors_of_any_shape(seed: int) -> None:
    torch.manual_seed(seed)
    tensors = [torch.randn(shape) for shape in [(3,), (), (0,), (9, 100), (256,), (7,), (40, 30), (8, 6, 5, 5)]]
    tensors[-2:] = tensors[-2].T, tensors[-1].to(memory_format=torch.channels_last)
    tensors = [tensors[number] for number in torch.randperm(len(tensors))]
    starts = np.cumsum([0, *(each.numel() for each in tensors)]).tolist()

    def flat() -> Any:
        return torch.cat([*(each.flatten() for each in tensors), torch.zeros(-starts[-1] % 256)]).view(-1, 256)

    view, expected = TensorBlocks(tensors, starts, torch.device("cpu")), flat()
    blocks = np.sort(torch.randperm(len(expected))[:9].int().numpy())
    assert view.read(blocks).equal(expected[blocks])
    expected[blocks] *= 2
    view.write(blocks, expected[blocks])
    assert flat().equal(expected)


def test_an_exchange_keeps_the_sum_and_waits_for_the_end_of_the_step() -> None:
    a, b = Member(1), Member(2)
    x, y = a.x, b.x
    mixed = a.offer_to(b, 0.1)
    assert mixed.size == 30 and np.array_equal(a.x, x) and np.array_equal(b.x, y)
    assert not np.isin(b.offer_to(a, 0.1), mixed).any(), "a queued difference must not be halved twice"
    a.replica.flush()
    b.replica.flush()
    assert np.abs(a.x + b.x - x - y).max() < 1e-7
    assert (a.x - b.x)[mixed].std() < 0.4 * (x - y)[mixed].std()


@pytest.mark.parametrize("bits", [3, 4, 8])
@pytest.mark.parametrize("offers", [True, False])
def test_it_exchanges_with_a_member_that_has_a_copy(bits: int, offers: bool) -> None:
    """As members of version 0.4.0 have."""
    own, y = Member(1), Member(2).x.ravel()
    mixer, total, apart = Mixer(own.start.ravel()), own.x.ravel() + y, own.x.ravel() - y
    if offers:
        done = own.replica.apply(1, mixer.respond(y, own.replica.offer(1, 1.0, False, bits))[0], b"b")
    else:
        offer = mixer.offer(y, 1.0, False, bits=bits)
        done = mixer.apply(y, offer.offered, own.replica.respond(offer, (), False, b"b")[0])
    own.replica.flush()
    assert done.failed < 6 and np.abs(own.x.ravel() + y - total).max() < 1e-7
    assert (own.x.ravel() - y).std() < {3: 0.7, 4: 0.4, 8: 0.12}[bits] * apart.std()


def test_second_moments_agree_with_the_kernels() -> None:
    own, other = Member(1), Member(2)
    ours, theirs = (each.device._squares.read(own.all).numpy().ravel() for each in (own, other))
    given, half = other.device.second_moments(own.all), np.zeros_like(ours)
    SecondMoments(ours).mix(own.all, given)
    own.device.average_second_moments(own.all, given)
    assert np.allclose(own.device._squares.read(own.all).numpy().ravel(), ours, rtol=1e-4)
    mix(half, float(theirs.mean()), np.inf, own.all, given.codes, given.signs, given.outer)
    assert 2 * np.mean(half**0.5) == pytest.approx(np.mean(theirs**0.5), rel=0.01), "rounding has no bias"


def test_a_coarse_block_is_refined_without_moving_the_peer() -> None:
    donor, newcomer = Member(1), Member(2)
    x, noise = donor.x, np.full(300, 1e-3, np.float32)
    newcomer.device.write(donor.all, x + np.random.default_rng(1).normal(0, 1e-3, x.shape).astype(np.float32))
    newcomer.replica.on_received(donor.all, noise)
    assert newcomer.replica.offer(1, 1.0, False, 4) is None
    donor.offer_to(newcomer, 1.0)
    donor.replica.flush()
    newcomer.replica.flush()
    assert np.array_equal(donor.x, x) and (newcomer.x - x).std() < 0.7e-3


def test_blocks_that_are_too_far_apart_stay_until_their_ranges_have_grown() -> None:
    a, b = Member(1), Member(2)
    b.device.write(a.all, a.x + np.float32(0.03))
    assert not a.offer_to(b, 1.0).size and not b.replica._queue
    assert a.offer_to(b, 1.0).size


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_updates_below_the_last_digit_add_up(dtype: Any) -> None:
    own = Member(1, dtype=dtype)
    x, state = own.x, torch.get_rng_state()
    for _ in range(20):
        own.device.add(Update(b"", own.all, np.ones((300, 256), np.int8), np.full(300, 2e-6, np.float32), 0.0))
    assert (own.x - x).mean() == pytest.approx(4e-5, rel=0.05) and torch.get_rng_state().equal(state)


class Transfers(torch.overrides.TorchFunctionMode):
    """Counts the calls that would wait for a GPU, the bytes that they would fetch, and the largest temporary tensor."""

    WAITING = frozenset("numpy item tolist nonzero __array__ __bool__ __float__ __int__ __index__".split())  # noqa: SIM905
    waits = fetched = largest = 0

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = function(*args, **(kwargs or {}))
        if function.__name__ in self.WAITING:
            self.waits, self.fetched = self.waits + 1, self.fetched + args[0].nbytes
        elif isinstance(result, torch.Tensor) and result._base is None and function.__name__ != "__get__":
            self.largest = max(self.largest, result.nbytes)
        return result


@pytest.mark.parametrize("rows", [1024, 16_384])
@pytest.mark.parametrize("with_moments", [False, True])
def test_transfers_follow_what_is_sent_and_the_loop_waits_for_none(rows: int, with_moments: bool) -> None:
    a, b = Member(1, rows), Member(2, rows)
    with Transfers() as exchange:
        a.offer_to(b, 128 / rows, with_moments)
    with Transfers() as loop:
        a.device.check()
        a.replica.flush()
    sent = 2 * 128 * 256 * (1 + with_moments)  # values, by both sides
    assert sent <= exchange.fetched < 1.1 * sent and exchange.waits == 5 + 4 * with_moments
    assert loop.waits == 0 and 0 < loop.largest <= 2**20 and exchange.largest <= 2**20
