"""Tests Winograd convolutions against a float64 reference, on image sizes that are not multiples of the patch size.

The variants are F(m x m, 3 x 3) for m = 2 and 4, and F(2 x 2, 5 x 5). m = 0 selects direct convolution.

To print the error of each variant:
python -c "from gossip.builtin.models import winograd_accuracy as w; import gossip.kernels.compiling as k;
k.link(); print([w.error(m, c, c, taps) for m, taps in ((2, 3), (4, 3), (4, 5)) for c in (16, 64, 128)])"
"""

import numpy as np
import pytest
from test_step import assert_matches_reference, random_samples

from gossip.builtin.models.layers import resolve_layers
from gossip.builtin.models.model import build_model

# The allowed relative error of the gradient, for each m.
TOLERANCE = {2: 1e-5, 4: 1e-4}


@pytest.mark.parametrize("m", [2, 4])
@pytest.mark.parametrize("padding", ["", " same"], ids=["valid", "same"])
@pytest.mark.parametrize("size", [(3, 3), (4, 5), (6, 6), (7, 10), (11, 3), (9, 13)])
def test_winograd_3x3_matches_reference_for_any_image_size(size: tuple[int, int], padding: str, m: int) -> None:
    """Covers patches that overhang the image, images smaller than a patch, and 16 to 64 channels and filters."""
    channels, filters = (16, 48) if sum(size) % 2 else (64, 16)
    texts = (f"conv {channels} 1x1", f"conv {filters} 3x3{padding} nobias", "dense 5")
    layers = resolve_layers(texts, (*size, 2), 5)
    model = build_model(layers, [0.5] * 2, [0.3] * 2, winograd=m)
    assert model._table["winograd"].tolist() == [0, m, 0]
    images, labels = random_samples(sum(size), (*size, 2), 5, 19)
    assert_matches_reference(model, images, labels, (images / 255 - 0.5) / 0.3, f"{texts} on {size}", TOLERANCE[m])


@pytest.mark.parametrize(
    ("size", "padding"),
    [((5, 5), ""), ((6, 11), ""), ((13, 8), ""), ((5, 6), " same"), ((7, 11), " same"), ((8, 5), " same")],
)
def test_winograd_5x5_matches_reference(size: tuple[int, int], padding: str) -> None:
    """5x5 kernels use the 6x6 patches of m = 4, so they use Winograd only if m = 4 is allowed."""
    channels, filters = (16, 48) if sum(size) % 2 else (64, 16)
    layers = resolve_layers((f"conv {channels} 1x1", f"conv {filters} 5x5{padding}", "dense 5"), (*size, 2), 5)
    assert not build_model(layers, [0.5] * 2, [0.3] * 2, winograd=2)._table["winograd"].any()
    model = build_model(layers, [0.5] * 2, [0.3] * 2)
    assert model._table["winograd"].tolist() == [0, 2, 0]
    images, labels = random_samples(sum(size), (*size, 2), 5, 19)
    assert_matches_reference(model, images, labels, (images / 255 - 0.5) / 0.3, f"{size}{padding}", 2e-5)


def test_winograd_error_grows_with_m() -> None:
    """A difference of 0 from direct convolution would mean that Winograd was not used."""
    layers = resolve_layers(("conv 64 1x1", "conv 64 3x3", "dense 5"), (12, 12, 2), 5)
    images, labels = random_samples(1, (12, 12, 2), 5, 32)
    gradients = {}
    for m in (0, 2, 4):
        model = build_model(layers, [0.5] * 2, [0.3] * 2, winograd=m)
        gradients[m] = np.zeros(model.dim, np.float32)
        model.loss_and_grad(model.init(1), images, labels, gradients[m])
    errors = {m: np.linalg.norm(gradients[m] - gradients[0]) / np.linalg.norm(gradients[0]) for m in (2, 4)}
    assert 0 < errors[2] < errors[4] < 1e-5
