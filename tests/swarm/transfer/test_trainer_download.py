"""Tests that the built-in trainer checks a downloaded model on held-out samples. No network is involved.

If a fragment is *audited*, the newcomer keeps every donor's copy, to compare them.
"""

import numpy as np
import pytest

from gossip.builtin.kernels import step
from gossip.builtin.models.layers import preset_layers, resolve_layers
from gossip.builtin.models.model import build_model
from gossip.builtin.spec.sections import TrainSpec
from gossip.builtin.training.trainer import Trainer
from gossip.codec.fragment import Fragment, encode_fragment
from gossip.data.recipes import find_recipe
from gossip.data.store import load_dataset
from gossip.swarm.protocol.interface.events import DonorsCompared
from gossip.swarm.protocol.newcomers.donor_check import distrusted_donors, find_suspicious_donor

# The public keys of two donors.
A = b"a" * 32
B = b"b" * 32
HALVES = range(8), range(8, 13)  # the fragment indices of the two halves of the model
RECIPE = find_recipe("glyphs")
DATASET = load_dataset(RECIPE)


def make_trainer(order_seed: int, steps: int = 0) -> Trainer:
    """Return a trainer for an MLP of 398 blocks, which makes 13 fragments."""
    layers = resolve_layers(preset_layers("mlp"), RECIPE.shape, len(RECIPE.classes))
    model = build_model(layers, RECIPE.mean, RECIPE.std)
    spec = TrainSpec(samples=10**6, batch=32, learning_rate=0.05)
    trainer = Trainer(spec, 1, model, DATASET, np.arange(4_000), order_seed=order_seed)
    trainer.progress = 0.3
    for _ in range(steps):
        trainer.step()
    return trainer


@pytest.fixture(scope="module")
def donor() -> Trainer:
    return make_trainer(1, steps=150)


def send_half(
    donor: Trainer, newcomer: Trainer, half: int, peer: bytes, keeps_all_copies: bool, scale: float = 1.0
) -> None:
    """Send the fragments in `HALVES[half]` to the newcomer, with their values multiplied by `scale`."""
    for index in HALVES[half]:
        fragment = donor.replica.downloads.fragment(index)
        assert isinstance(fragment, Fragment)
        fragment.x_peaks[:] *= scale
        newcomer.transfer.keep(peer, index, encode_fragment(fragment).body, keeps_all_copies)


def losses_by_donor(comparison: DonorsCompared) -> dict[bytes, tuple[float, float]]:
    """Map each donor to the loss with its fragments, and the loss without them."""
    return {entry.peer: (entry.loss, entry.loss_without) for entry in comparison.losses}


def test_compare_donors_reports_the_accuracy_of_the_download(donor: Trainer) -> None:
    """An honest download has about the accuracy that members report, and a corrupted one far less."""
    honest, corrupted = make_trainer(2), make_trainer(3)
    for half, peer in enumerate((A, B)):
        send_half(donor, honest, half, peer, keeps_all_copies=False)
        send_half(donor, corrupted, half, peer, keeps_all_copies=False, scale=0.0)
    reported_accuracies = [donor.evaluate(full=False).accuracy] * 3
    assert honest.compare_donors((A, B)).accuracy == pytest.approx(reported_accuracies[0], abs=0.05)
    assert find_suspicious_donor(honest.compare_donors((A, B)), reported_accuracies) is None
    comparison = corrupted.compare_donors((A, B))
    assert distrusted_donors(comparison) == [] and find_suspicious_donor(comparison, reported_accuracies) in (A, B)


def test_compare_donors_compiles_nothing(donor: Trainer) -> None:
    """Compiling a kernel would stall a newcomer on a new machine for seconds, while its donors wait."""
    newcomer = make_trainer(2)
    send_half(donor, newcomer, 0, A, keeps_all_copies=True)
    next(newcomer.evaluate_in_slices())
    compiled = list(step.evaluate.signatures)
    newcomer.compare_donors((A,))
    assert step.evaluate.signatures == compiled


@pytest.mark.parametrize("scale", [10.0, 1_000.0])
def test_malicious_donor_is_detected_by_the_loss_without_its_fragments(donor: Trainer, scale: float) -> None:
    """Only the malicious donor has sent the second half. Even untrained values in that half give a far lower loss."""
    newcomer = make_trainer(2)
    send_half(donor, newcomer, 0, A, keeps_all_copies=False)
    send_half(donor, newcomer, 1, B, keeps_all_copies=False, scale=scale)
    comparison = newcomer.compare_donors((A, B))
    assert distrusted_donors(comparison) == [B]
    send_half(donor, newcomer, 1, A, keeps_all_copies=False)
    assert distrusted_donors(newcomer.compare_donors((A,))) == []
    newcomer.accept_download()
    assert np.allclose(newcomer.x, donor.x, atol=0.02)


def test_single_donor_is_compared_with_the_untrained_model(donor: Trainer) -> None:
    """With a single donor, there is no other donor's model to compare with."""
    for scale, expected in ((1.0, []), (1_000.0, [A])):
        newcomer = make_trainer(2)
        for half in (0, 1):
            send_half(donor, newcomer, half, A, keeps_all_copies=True, scale=scale)
        comparison = newcomer.compare_donors((A,))
        assert losses_by_donor(comparison)[A][1] == pytest.approx(comparison.untrained) and comparison.untrained > 2
        assert distrusted_donors(comparison) == expected


def test_accepted_download_has_the_better_donors_model_and_momentum(donor: Trainer) -> None:
    """Two honest donors each send the whole model. Neither is distrusted, and the better model is loaded."""
    newcomer, other = make_trainer(2), make_trainer(3, steps=60)
    for half in (0, 1):
        send_half(donor, newcomer, half, A, keeps_all_copies=True)
        send_half(other, newcomer, half, B, keeps_all_copies=True)
    comparison = newcomer.compare_donors((A, B))
    assert losses_by_donor(comparison)[A][0] < losses_by_donor(comparison)[B][0] < comparison.untrained
    assert distrusted_donors(comparison) == []
    newcomer.accept_download()
    assert np.allclose(newcomer.x, donor.x, atol=0.02) and not np.allclose(newcomer.x, other.x, atol=0.02)
    newcomer_momentum, donor_momentum = (trainer.optimizer.arrays["momentum"] for trainer in (newcomer, donor))
    # Rounding to 8 bits changes a value by at most 1/254 of the largest magnitude.
    assert np.abs(newcomer_momentum - donor_momentum).max() <= np.abs(donor_momentum).max() / 253


@pytest.mark.parametrize("outcome", ["accepted", "dropped", "pending"])
def test_checkpoint_holds_the_local_state_unless_a_download_was_accepted(donor: Trainer, outcome: str) -> None:
    """A checkpoint also stores the node's progress. An unaccepted download must not be saved with that progress."""
    restarted = make_trainer(2, steps=20)
    own_arrays = restarted.state().arrays
    for half in (0, 1):
        send_half(donor, restarted, half, A, keeps_all_copies=True)
    restarted.compare_donors((A,))
    if outcome == "accepted":
        restarted.accept_download()
    elif outcome == "dropped":
        restarted.transfer.drop()
    saved = restarted.state_in_place().arrays
    if outcome == "accepted":
        assert np.allclose(saved["x"], donor.x, atol=0.02) and not np.array_equal(saved["x"], own_arrays["x"])
    else:
        assert all(np.array_equal(saved[name], own_arrays[name]) for name in own_arrays)
