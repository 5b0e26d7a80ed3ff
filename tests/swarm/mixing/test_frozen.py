"""Tests that frozen parameters are neither sent nor changed by exchanges."""

import numpy as np
import pytest

from gossip.builtin.models.freezing import frozen_parameters
from gossip.builtin.models.layers import resolve_layers
from gossip.builtin.models.model import build_model
from gossip.builtin.spec.sections import TrainSpec
from gossip.builtin.training.trainer import Trainer
from gossip.data.recipes import find_recipe
from gossip.data.store import load_dataset
from gossip.errors import PeerError
from gossip.kernels.blocks import BLOCK
from gossip.kernels.segments import SEGMENT, STATISTIC, TRAINED
from gossip.swarm.mixing.array_store import ArrayStore
from gossip.swarm.mixing.frozen import Frozen
from tests.builtin.training.downloading import download

RECIPE = find_recipe("glyphs")
LAYERS = resolve_layers(
    ("conv 16 5x5", "relu", "maxpool 2", "conv 32 5x5", "relu", "maxpool 2", "dense classes"), RECIPE.shape, 10
)
DATASET = load_dataset(RECIPE)


def make_trainer(*freeze: str, order_seed: int = 1, has_initial_weights: bool = True) -> Trainer:
    """Return a trainer with these layers frozen. It has 13,248 convolution parameters, and 5,130 dense ones."""
    frozen = frozen_parameters(LAYERS, freeze)
    model = build_model(LAYERS, RECIPE.mean, RECIPE.std, frozen=frozen, start={} if has_initial_weights else None)
    spec = TrainSpec(batch=16, learning_rate=0.05)
    trainer = Trainer(spec, 1, model, DATASET, np.arange(2_000), order_seed=order_seed)
    trainer.begin(ramp_steps=0)
    trainer.progress = 0.3
    return trainer


def exchange(offerer: Trainer, peer: Trainer, number: int, fraction: float = 1.0) -> tuple[np.ndarray, int]:
    """Run one exchange, and return the offered blocks and the total bytes in both directions."""
    offer = offerer.replica.offer(number, fraction, with_moments=True, with_projections=False)
    assert offer is not None
    offer_body = offerer.replica.encode_offer(offer).body
    answer, _ = peer.replica.respond(peer.replica.decode_offer(offer_body))
    answer_body = peer.replica.encode_answer(answer).body
    offerer.replica.apply(number, offerer.replica.decode_answer(number, answer_body))
    return offer.part.blocks, len(offer_body) + len(answer_body)


def test_frozen_tracks_whole_blocks_and_partly_frozen_ones() -> None:
    """Of three blocks, the middle one is entirely frozen, and the other two partly."""
    segments = np.array([(0, 200, TRAINED), (600, 700, STATISTIC)], SEGMENT)  # (start, end, kind)
    frozen = Frozen(segments, 710)
    assert frozen.blocks.tolist() == [False, True, False] and frozen.exchanged == 2 * BLOCK and frozen.any
    x = np.arange(3 * BLOCK, dtype=np.float32)
    with frozen.preserving_values(x):
        x += 1
    unchanged = np.flatnonzero(x == np.arange(x.size))
    assert unchanged.tolist() == [*range(200, 256), *range(512, 600), *range(700, 710)], (
        "only partly frozen blocks are restored"
    )
    frozen.copy(np.full(710, -1, np.float32), x)
    assert np.flatnonzero(x == -1).tolist() == [*range(200, 600), *range(700, 710)]
    assert not Frozen(np.array([(0, 710, TRAINED)], SEGMENT), 710).any


@pytest.mark.parametrize("fraction", [0.1, 0.5, 1.0])
def test_offers_never_hold_frozen_blocks(fraction: float) -> None:
    """This includes offers of the whole model, and offers after training has stopped.

    In the second case no block has moved, so the blocks that have waited longest are chosen.
    """
    offerer, peer = make_trainer("conv"), make_trainer("conv", order_seed=2)
    offered_blocks: set[int] = set()
    for number in range(30):
        if number < 10:
            offerer.step()
            peer.step()
        blocks, _ = exchange(offerer, peer, number, fraction)
        assert not offerer.store.frozen.blocks[blocks].any()
        assert len(blocks) == np.ceil(fraction * np.count_nonzero(~offerer.store.frozen.blocks)), (
            "the fraction refers to the trainable blocks"
        )
        offered_blocks.update(blocks.tolist())
    trainable_blocks = np.flatnonzero(~offerer.store.frozen.blocks).tolist()
    assert sorted(offered_blocks) == trainable_blocks


def test_frozen_layers_cost_no_bytes() -> None:
    """A full exchange costs bytes only for the trainable layers: 21 of 72 blocks."""
    sizes = {}
    for freeze in ((), ("conv",)):
        offerer, peer = make_trainer(*freeze), make_trainer(*freeze, order_seed=2)
        for trainer in (offerer, peer):
            for _ in range(3):
                trainer.step()
        blocks, sizes[freeze] = exchange(offerer, peer, 1)
        assert len(blocks) == (21 if freeze else 72) == offerer.store.frozen.exchanged // BLOCK
    assert sizes[("conv",)] / sizes[()] == pytest.approx(21 / 72, rel=0.1)


def test_exchanges_leave_frozen_values_unchanged() -> None:
    """This includes frozen values that share a block with trainable ones, and that differ at the peer."""
    offerer, peer = make_trainer("conv"), make_trainer("conv", order_seed=2)
    end = offerer.model.layout["3.conv.bias"].end
    assert end % BLOCK, "the test needs a partly frozen block"
    peer.x[:end] += 1e-3
    before = offerer.x[:end].copy(), peer.x[:end].copy()
    for number in range(10):
        offerer.step()
        peer.step()
        exchange(offerer, peer, number)
        exchange(peer, offerer, number)
    assert np.array_equal(offerer.x[:end], before[0]) and np.array_equal(peer.x[:end], before[1])
    assert not offerer.optimizer.arrays["momentum"][:end].any()
    assert offerer.replica.counts.blocks_failed < 0.2 * offerer.replica.counts.blocks_mixed


def test_offer_of_a_frozen_block_is_refused() -> None:
    offerer, unfrozen = make_trainer("conv"), make_trainer()
    unfrozen.step()
    offer = unfrozen.replica.offer(1, 1.0, with_projections=False)
    assert offer is not None
    body = unfrozen.replica.encode_offer(offer).body
    with pytest.raises(PeerError, match="DECODE_FAILED: block 0 offered, which is frozen"):
        offerer.replica.decode_offer(body)


@pytest.mark.parametrize("has_initial_weights", [True, False])
def test_newcomer_restores_frozen_layers_if_it_has_the_initial_weights(has_initial_weights: bool) -> None:
    """A download rounds values to 8 bits. Frozen values are never exchanged, so their error would otherwise remain."""
    donor, newcomer = make_trainer("conv"), make_trainer("conv", order_seed=2, has_initial_weights=has_initial_weights)
    newcomer.x[: newcomer.model.dim] = 0.5
    download(newcomer, donor)
    newcomer.accept_download()
    newcomer.begin(ramp_steps=0)
    end = donor.model.layout["3.conv.bias"].end
    assert np.array_equal(newcomer.x[:end], donor.x[:end]) == has_initial_weights
    assert newcomer.x[:end] == pytest.approx(donor.x[:end], abs=0.01)
    assert np.array_equal(newcomer.x, newcomer.store.ref)


def test_store_without_frozen_layers_exchanges_every_value() -> None:
    assert ArrayStore(np.zeros(3 * BLOCK, np.float32)).exchanged == 3 * BLOCK
