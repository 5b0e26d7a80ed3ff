"""Tests that `gossip predict`, the web dashboard ("board") and its JavaScript preprocess images identically."""

import base64
import io
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from PIL import Image, ImageDraw
from starlette.testclient import TestClient

from gossip.apps.board.access import CSRF_HEADER
from gossip.apps.board.app import PAGE_FOLDER, application
from gossip.apps.board.models import serialize_model
from gossip.builtin.models.layers import resolve_layers
from gossip.builtin.models.model import build_model
from gossip.builtin.runs.folder import create_folder
from gossip.builtin.runs.model_file import save_model
from gossip.builtin.runs.trained_model import is_dark_on_light, open_model
from gossip.builtin.spec import from_table
from gossip.builtin.spec.own_data import experiment_for
from gossip.builtin.training.building import build_experiment_model
from gossip.commands.evaluate import predict_image
from gossip.data.images import Fit, read_image
from gossip.data.recipes import find_recipe
from gossip.errors import DataError

KEY = "k" * 32
SHAPES: tuple[tuple[int, int, int], ...] = ((28, 28, 1), (32, 32, 3), (24, 40, 3))
FITS: tuple[Fit, ...] = ("pad", "crop", "digit")  # the ways to resize an image to a model's input shape


@pytest.fixture(scope="module")
def page(chromium: Any) -> Any:
    page = chromium.new_page()
    for name in ("network.js", "picture.js", "draw.js"):
        page.add_script_tag(path=PAGE_FOLDER / name)
    return page


def encode_image(image: Image.Image, kind: str = "png", **options: Any) -> bytes:
    file = io.BytesIO()
    image.save(file, kind, **options)
    return file.getvalue()


def pictures() -> dict[str, bytes]:
    """Return typical drawings and photos that users upload, by description."""
    wide = Image.new("RGB", (200, 100), "white")
    ImageDraw.Draw(wide).ellipse((90, 20, 150, 80), outline="navy", width=6)
    transparent = Image.new("RGBA", (150, 190))
    ImageDraw.Draw(transparent).ellipse((30, 40, 110, 120), outline="black", width=9)
    white = Image.new("RGBA", (64, 64))
    ImageDraw.Draw(white).line((10, 10, 50, 40), fill="white", width=5)
    photo = Image.fromarray(np.random.default_rng(1).integers(0, 255, (13, 17, 3), np.uint8)).resize((301, 214))
    exif = Image.Exif()
    # EXIF tag 274 is the orientation, and 6 means that the image must be rotated 90 degrees clockwise.
    exif[274] = 6
    return {
        "wide, on white": encode_image(wide),
        "black on transparent": encode_image(transparent),
        "white on transparent": encode_image(white),
        "palette": encode_image(wide.quantize(5)),
        "a photo": encode_image(photo, quality=95),
        "a rotated photo": encode_image(photo, "jpeg", quality=95, exif=exif),
        "grey": encode_image(wide.convert("L")),
        "a thin line": encode_image(wide.crop((0, 45, 200, 47))),
    }


@pytest.mark.soak_except("pad-shape1")
@pytest.mark.slow
@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize("fit", FITS)
def test_saved_page_reads_files_as_python_does(page: Any, shape: tuple[int, int, int], fit: Fit) -> None:
    """The downloadable copy of the drawing page has no server, so it preprocesses images in JavaScript."""
    for name, content in pictures().items():
        pixels = read_image(content, shape, fit=fit)
        expected = 255 - pixels if fit == "digit" and is_dark_on_light(pixels) else pixels
        model = {"shape": shape, "fit": fit, "is_light_on_dark": fit == "digit"}
        actual = page.evaluate(
            """async ([text, model]) => {
              const file = new Blob([Uint8Array.from(atob(text), (letter) => letter.charCodeAt(0))]);
              return [...(await Draw.read(file, [model]))[0]];
            }""",
            [base64.b64encode(content).decode(), model],
        )
        difference = np.abs(np.array(actual) - expected.ravel().astype(int))
        assert difference.max() <= 3, f"{name}: {difference.max()} levels apart"


def make_run(folder: Path, recipe_name: str, shape: tuple[int, int, int]) -> Path:
    """Create a run for the recipe with a randomly initialised model."""
    recipe = find_recipe(recipe_name)
    experiment = from_table({"name": "a", "data": {"recipe": recipe_name}, "model": {"layers": ["dense classes"]}})
    run = create_folder(experiment, folder / "a")
    model = build_model(resolve_layers(("dense classes",), shape, len(recipe.classes)), recipe.mean, recipe.std)
    save_model(run, model, model.init(1), experiment)
    return run.path


def test_board_prepares_a_file_as_predict_does(tmp_path: Path) -> None:
    """Includes 16-bit, CMYK and animated images."""
    run = make_run(tmp_path, "glyphs", (28, 28, 1))
    client = TestClient(application(tmp_path, KEY), base_url="http://localhost:7780")
    client.get(f"/?key={KEY}")
    image_16_bit = Image.fromarray((np.outer(np.arange(90), np.arange(70)) % 4096).astype(np.uint16))
    frames = [Image.new("P", (40, 40), colour) for colour in (3, 9)]
    files = pictures() | {
        "16 bits": encode_image(image_16_bit),
        "CMYK": encode_image(Image.new("CMYK", (90, 50), (10, 200, 30, 40)), "jpeg"),
        "animated": encode_image(frames[0], "gif", save_all=True, append_images=frames[1:]),
        "TIFF": encode_image(image_16_bit, "tiff"),
    }
    model = open_model(run)
    for name, content in files.items():
        path = tmp_path / "picture"
        path.write_bytes(content)
        response = client.post("/api/picture", params={"id": "a"}, content=content, headers={CSRF_HEADER: "1"}).json()
        pixels = np.frombuffer(base64.b64decode(response["a"]["pixels"]), np.uint8).reshape(model.shape)
        expected = predict_image(str(run), path)["probabilities"]
        assert model.predict(pixels)[1][0].tolist() == pytest.approx(list(expected.values())), name
        assert model.predict(path)[1][0].tolist() == pytest.approx(list(expected.values())), name
    response = client.post(
        "/api/picture", params={"id": ["a", "b"]}, content=b"no picture", headers={CSRF_HEADER: "1"}
    ).json()
    assert "not a readable picture" in response["a"]["error"] and "no run there" in response["b"]["error"]
    assert client.post("/api/picture", params={"id": "a"}, content=content).status_code == 403, "no CSRF header"


def test_digit_fit_centres_and_scales_small_digit(tmp_path: Path) -> None:
    """A digit in an image file must be centred just like one drawn on the page."""
    corner = Image.new("L", (280, 280), 255)
    middle = Image.new("L", (280, 280))
    for image, offset, ink in ((corner, 30, 0), (middle, 120, 255)):
        ImageDraw.Draw(image).line((offset, offset, offset + 30, offset + 60), fill=ink, width=8)
    inputs = [read_image(encode_image(image), (28, 28, 1), fit="digit") for image in (corner, middle)]
    assert np.abs((255 - inputs[0]).astype(int) - inputs[1]).max() <= 1
    rows = np.flatnonzero(inputs[1].any(axis=(1, 2)))
    assert (rows[0], rows[-1]) == (4, 23), "20 of 28 pixels, as in MNIST"
    touches_edge = Image.new("L", (56, 56))
    ImageDraw.Draw(touches_edge).line((0, 0, 30, 30), fill=255, width=4)
    assert (
        read_image(encode_image(touches_edge), (28, 28, 1), fit="digit")
        == read_image(encode_image(touches_edge), (28, 28, 1))
    ).all()
    empty = Image.new("L", (56, 56), 90)
    assert (read_image(encode_image(empty), (28, 28, 1), fit="digit") == 90).all()


def test_tabular_model_rejects_pictures_and_exposes_columns(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The page needs the column names to show input fields."""
    monkeypatch.setenv("GOSSIP_CACHE", str(tmp_path / "cache"))
    rows = [f"{10 * number % 70},{number},{'ab'[number % 2]}" for number in range(40)]
    (tmp_path / "t.csv").write_text("\n".join(["pressure,age,label", *rows]))
    experiment = experiment_for(tmp_path / "t.csv", nodes=1)
    run = create_folder(experiment, tmp_path / "a")
    model = build_experiment_model(experiment)
    save_model(run, model, model.init(1), experiment)
    picture = tmp_path / "a.png"
    picture.write_bytes(pictures()["grey"])
    for predict in (lambda: open_model(run.path).predict(picture), lambda: predict_image(str(run.path), picture)):
        with pytest.raises(
            DataError, match="was trained on the rows of a table, not on pictures; give it a table of new rows"
        ):
            predict()
    browser_model = serialize_model(run.path)
    assert browser_model["is_of_table"] and [name for name, _, _ in browser_model["columns"]] == ["pressure", "age"]
    monkeypatch.setenv("GOSSIP_CACHE", str(tmp_path / "elsewhere"))
    assert serialize_model(run.path) == browser_model, "the column names must come from the model file"
