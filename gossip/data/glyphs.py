"""Draws the data set `glyphs`: digits from Pillow's built-in font, for a first run without a download.

Each image shows one digit that is randomly scaled, sheared, rotated and warped. Noise is added, and fragments of other
digits, strokes and dots appear at the border. A small convnet learns the task easily, but a linear model does not. The
pixels depend on the data set's description (`Recipe`), on GENERATOR_VERSION and on Pillow's font rasteriser. The labels
are the same on every machine.
"""

import numpy as np
from numpy.typing import NDArray
from PIL import Image, ImageDraw, ImageFilter, ImageFont

from gossip.data.recipes import Recipe

# The version of this drawing code. Increase it with every change, because it is part of the cache's key.
GENERATOR_VERSION = 1
SIDE = 28
# Each shape is rendered once as a template of about twice the image size. Images are warped copies of the templates.
TEMPLATE_SIDE = 64
STROKE_WIDTHS = (0, 1, 2, 3)  # in template pixels; each digit has one template per width
# The warp is a sine wave with this many periods across a template.
WARP_PERIODS = 1.5
BATCH_IMAGES = 500  # images drawn at a time, so that temporary arrays fit the CPU's caches


def draw_glyphs(recipe: Recipe) -> tuple[NDArray[np.uint8], NDArray[np.uint8]]:
    """Return the recipe's images uint8[n, 28, 28, 1] and labels uint8[n], n = train_samples + test_samples.

    Classes are equally frequent. The training samples come first, then the test samples. The order matters, because
    each image depends on the random numbers drawn before it.
    """
    # RandomState, because its stream is frozen (NEP 19): every version of numpy draws the same digits.
    rng = np.random.RandomState([recipe.seed, 0x676C7970])
    samples = recipe.train_samples + recipe.test_samples
    labels = (np.arange(samples) % 10).astype(np.uint8)
    rng.shuffle(labels)
    templates = _templates()
    images = np.empty((samples, SIDE, SIDE, 1), dtype=np.uint8)
    for start in range(0, samples, BATCH_IMAGES):
        images[start : start + BATCH_IMAGES, :, :, 0] = _draw(templates, labels[start : start + BATCH_IMAGES], rng)
    return images, labels


def _draw(templates: NDArray[np.float32], labels: NDArray[np.uint8], rng: np.random.RandomState) -> NDArray[np.uint8]:
    """Draw one image per label, uint8[n, 28, 28]."""
    n = len(labels)
    widths = len(STROKE_WIDTHS)
    image = _warp_templates(
        templates,
        labels * widths + rng.randint(widths, size=n),
        _random_linear_maps(rng, n, size=(0.9, 1.25), max_angle=0.25, max_shear=0.25),
        rng.uniform(-2.5, 2.5, (n, 2)),
        # The two amplitudes and two phases of the warp.
        rng.uniform((-1.5, -1.5, -np.pi, -np.pi), (1.5, 1.5, np.pi, np.pi), (n, 4)),
    )
    image *= rng.uniform(0.5, 1.0, (n, 1, 1)).astype(np.float32)
    for _ in range(2):
        # The centre of a distractor lies just outside the image, so that only its edge is visible.
        angle = rng.uniform(0, 2 * np.pi, n)
        radius = rng.uniform(16, 20, n)
        distractor = _warp_templates(
            templates,
            rng.randint(len(templates), size=n),
            _random_linear_maps(rng, n, size=(0.6, 1.1), max_angle=np.pi, max_shear=0.3),
            radius[:, None] * np.stack([np.cos(angle), np.sin(angle)], axis=1),
            np.zeros((n, 4)),
        )
        distractor *= rng.uniform(0.0, 0.9, (n, 1, 1)).astype(np.float32)
        np.maximum(image, distractor, out=image)
    noise = rng.standard_normal(image.shape).astype(np.float32)
    noise *= rng.uniform(0.0, 0.12, (n, 1, 1)).astype(np.float32)
    image += noise
    image += rng.uniform(0.0, 0.08, (n, 1, 1)).astype(np.float32)
    return (np.clip(image, 0.0, 1.0) * 255 + 0.5).astype(np.uint8)


def _templates() -> NDArray[np.float32]:
    """Render the templates, float32[42, 64, 64] in 0..1: each digit in each stroke width, a stroke and a dot."""
    font = ImageFont.load_default(46)
    centre = TEMPLATE_SIDE / 2
    templates = []
    for digit in "0123456789":
        for width in STROKE_WIDTHS:
            image = Image.new("L", (TEMPLATE_SIDE, TEMPLATE_SIDE))
            ImageDraw.Draw(image).text((centre, centre), digit, fill=255, font=font, anchor="mm", stroke_width=width)
            templates.append(image)
    for width, height in ((5, 44), (10, 10)):
        image = Image.new("L", (TEMPLATE_SIDE, TEMPLATE_SIDE))
        box = (centre - width / 2, centre - height / 2, centre + width / 2, centre + height / 2)
        ImageDraw.Draw(image).ellipse(box, fill=255)
        templates.append(image)
    # The blur removes details too fine for an image of half the size, which would cause aliasing.
    smooth = [np.asarray(image.filter(ImageFilter.GaussianBlur(0.8))) for image in templates]
    return (np.stack(smooth) / 255).astype(np.float32)


def _random_linear_maps(
    rng: np.random.RandomState, n: int, size: tuple[float, float], max_angle: float, max_shear: float
) -> NDArray[np.float64]:
    """Draw linear maps from image to template, float64[n, 2, 2], that scale each axis, shear and rotate.

    `size` is the range of the scale, `max_angle` the maximum angle in radians, and `max_shear` the maximum shear.
    """
    angle = rng.uniform(-max_angle, max_angle, n)
    shear = rng.uniform(-max_shear, max_shear, n)
    cos = np.cos(angle)
    sin = np.sin(angle)
    rotation = np.stack([np.stack([cos, -sin], axis=-1), np.stack([sin, cos], axis=-1)], axis=-2)
    shear_matrix = np.zeros((n, 2, 2))
    shear_matrix[:, 0, 0] = shear_matrix[:, 1, 1] = 1
    shear_matrix[:, 1, 0] = shear
    scale = 2 / rng.uniform(*size, (n, 2, 1))  # template pixels per picture pixel
    return (scale * shear_matrix) @ rotation


def _warp_templates(
    templates: NDArray[np.float32],
    template_indices: NDArray[np.int64],
    matrices: NDArray[np.float64],
    shifts: NDArray[np.float64],
    sine_warps: NDArray[np.float64],
) -> NDArray[np.float32]:
    """Sample templates bilinearly into images, float32[n, 28, 28]. The area outside a template is black.

    Args:
        templates: All templates.
        template_indices: int[n], the template of each image.
        matrices: [n, 2, 2], from image to template (row, column), relative to their centres.
        shifts: [n, 2], in image pixels.
        sine_warps: [n, 4], waves that displace rows and columns: two amplitudes in template pixels, then two phases.
    """
    axis = np.arange(SIDE) - (SIDE - 1) / 2
    grid = np.stack(np.meshgrid(axis, axis, indexing="ij")).reshape(2, -1)
    coordinates = (matrices @ (grid - shifts[:, :, None])).astype(np.float32)
    rows = coordinates[:, 0]
    columns = coordinates[:, 1]
    angular_frequency = np.float32(WARP_PERIODS * 2 * np.pi / TEMPLATE_SIDE)
    row_amplitude, column_amplitude, row_phase, column_phase = sine_warps.astype(np.float32).T[:, :, None]
    rows, columns = (
        rows + row_amplitude * np.sin(angular_frequency * columns + row_phase),
        columns + column_amplitude * np.sin(angular_frequency * rows + column_phase),
    )
    max_coordinate = np.float32(TEMPLATE_SIDE - 1.001)
    rows = np.clip(rows + (TEMPLATE_SIDE - 1) / 2, 0, max_coordinate)
    columns = np.clip(columns + (TEMPLATE_SIDE - 1) / 2, 0, max_coordinate)
    top = rows.astype(np.int32)
    left = columns.astype(np.int32)
    row_fraction = rows - top
    column_fraction = columns - left
    corner = np.asarray(template_indices, dtype=np.int32)[:, None] * TEMPLATE_SIDE**2 + top * TEMPLATE_SIDE + left
    flat = templates.ravel()
    upper = flat[corner] * (1 - column_fraction) + flat[corner + 1] * column_fraction
    lower = flat[corner + TEMPLATE_SIDE] * (1 - column_fraction) + flat[corner + TEMPLATE_SIDE + 1] * column_fraction
    return (upper * (1 - row_fraction) + lower * row_fraction).reshape(-1, SIDE, SIDE)
