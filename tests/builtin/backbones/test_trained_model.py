"""Tests using a trained photo classifier from Python, `gossip predict`, `gossip eval` and the web dashboard.

The test model classifies red and blue photos correctly, and never predicts green.
"""

import base64
import csv
import shutil
import threading
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from photo_runs import make_photo_run
from PIL import Image
from starlette.testclient import TestClient
from tiny_backbone import COLOURS, TINY, Network, install, write_photos

from gossip import load_model
from gossip.apps.board import extractors
from gossip.apps.board.access import CSRF_HEADER
from gossip.apps.board.app import application
from gossip.apps.board.mistakes import mistakes_report
from gossip.builtin.backbones import weights
from gossip.builtin.backbones.catalog import BACKBONES
from gossip.builtin.runs.folder import read_experiment
from gossip.builtin.runs.many_photos import PREFETCH_PER_CORE, read_all
from gossip.builtin.runs.trained_model import open_checkpoint
from gossip.builtin.spec.members_data import Own, begin_with
from gossip.builtin.spec.own_data import plan_preparation
from gossip.data.chunks import HELD_OUT_NAMES_FILE, RECIPE
from gossip.data.previews import PREVIEWS
from gossip.data.store import recipe_cache_folder
from gossip.errors import DataError, SpecError
from gossip.node.folder import RunFolder
from gossip.node.run_row import read_row
from gossip.platforms.limits import available_cores
from tests.commands.test_evaluate import gossip, json_result

RED, BLUE = (np.full((50, 70, 3), COLOURS[name], np.uint8) for name in ("red", "blue"))


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> RunFolder:
    install(monkeypatch, tmp_path)
    return make_photo_run(tmp_path)


def test_predict_accepts_all_photo_input_types(run: RunFolder, tmp_path: Path) -> None:
    model = load_model(run.model)
    path = tmp_path / "photos" / "red" / "0-3.jpg"
    assert (model.backbone, model.shape, model.is_of_table, model.columns) == ("tiny", TINY.shape, False, ())
    pixels = np.asarray(Image.open(path))
    features = model.extractor.features(path)
    single_inputs = [
        path,
        str(path),
        path.read_bytes(),
        pixels,
        pixels / 255,
        model.read(path),
        features,
        features.ravel(),
    ]
    single_inputs += [Image.fromarray(pixels), pixels.transpose(2, 0, 1)[None]]
    paired_inputs = [
        [path, pixels],
        np.stack([pixels] * 2),
        np.stack([pixels.transpose(2, 0, 1)] * 2),
        np.array([str(path)] * 2),
    ]
    paired_inputs += [np.stack([features] * 2), np.stack([features.ravel()] * 2).astype(np.float16)]
    expected = model.predict(path)[1]
    for count, forms in ((1, single_inputs), (2, paired_inputs)):
        for inputs in forms:
            labels, probabilities = model.predict(inputs)
            assert labels == ["red"] * count and np.allclose(probabilities, expected, atol=1e-3)
    assert model.evaluate([RED, BLUE[:9], BLUE], [2, 0, 1]).accuracy == pytest.approx(2 / 3)


def test_grayscale_image_with_width_of_feature_vector_is_not_mistaken_for_features(run: RunFolder) -> None:
    model = load_model(run.model)
    grey = np.random.RandomState(0).randint(0, 255, (40, TINY.features), np.uint8)
    expected = model.predict(np.dstack([grey] * 3))[1]
    for inputs, count in ((grey, 1), (grey / 255, 1), (grey[..., None], 1), (np.stack([grey] * 2), 2)):
        probabilities = model.predict(inputs)[1]
        assert len(probabilities) == count and np.allclose(probabilities, expected)


def test_predict_refuses_invalid_input(run: RunFolder) -> None:
    model = load_model(run.model)
    for inputs, message in (
        ([], "images: none"),
        (RED.transpose(2, 0, 1), "may be 3 grey photos, or one photo with its channels first"),
        ([RED, 7], r"images\[1\]: a value of type int"),
        (np.zeros((5, 4096), np.uint8), "expected the pixels of a photo"),
        (np.zeros((2, 1, 25, 1), np.float32), r"expected \[n, 1, 24, 1\]"),
        (np.full((2, 1, 24, 1), np.nan), "only finite numbers"),
        (RED - 300.0, "before they were normalised"),
        (b"text", "not a readable picture"),
    ):
        with pytest.raises(DataError, match=message):
            model.predict(inputs)


def test_model_file_needs_matching_weights_only_for_photos(
    run: RunFolder, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Missing weights give one error, and not one for each photo. Predicting from features needs no weights."""
    features = load_model(run.model).extractor.features(RED)
    monkeypatch.setenv("GOSSIP_CACHE", str(tmp_path / "empty"))
    assert load_model(run.model).predict(features)[0] == ["red"]
    for command in (("predict", run.model), ("eval", run.model, "--data-dir")):
        error = gossip(*command, tmp_path / "photos").exception
        assert isinstance(error, weights.WeightsError) and "can be read" not in str(error)
    weights.resolve_backbone(str(tmp_path / "tiny"))
    assert json_result("predict", run.model, tmp_path / "photos" / "blue" / "0-0.jpg")["class"] == "blue"
    monkeypatch.setitem(BACKBONES, "tiny", replace(TINY, sha256="0" * 64))
    with pytest.raises(SpecError, match=r"model\.safetensors: the backbone tiny with the checksum"):
        load_model(run.model).predict(RED)


def test_checkpoint_and_run_list_record_backbone(run: RunFolder) -> None:
    # `found.x` is the flat parameter vector in the model file.
    checkpoint = run.checkpoints.save(1, {"x": load_model(run.model).found.x}, {})
    assert open_checkpoint(run.path, checkpoint).predict(BLUE)[0] == ["blue"]
    row = read_row(run.path, "run")
    assert (row["backbone"], row["is_of_table"]) == ("tiny", False)


def test_predict_skips_unreadable_photos_and_caches_features(run: RunFolder, tmp_path: Path) -> None:
    new_photos = write_photos(tmp_path / "new", ("blue", "red"), count=3, seed=1)
    (new_photos / "blue" / "0.jpg").write_bytes((new_photos / "blue" / "1-0.jpg").read_bytes()[:700])
    (new_photos / "phone.heic").write_bytes(b"ftypheic")
    before = Network.calls
    report = json_result("predict", run.path, new_photos, "--out", tmp_path / "a.csv")
    assert {entry["name"] for entry in report["unreadable"]} == {"blue/0.jpg", "phone.heic"}
    assert (report["files"]["found"], report["files"]["read"], len(report["files"]["left_out"])) == (8, 6, 2)
    packed = shutil.make_archive(str(tmp_path / "packed"), "zip", new_photos)
    assert "8 files found, 6 read, 2 left out" in gossip("predict", run.path, packed).output
    rows = [*csv.DictReader((tmp_path / "a.csv").read_text().splitlines())]
    assert len(rows) == 6 and all(row["name"].startswith(row["class"]) for row in rows)
    answers = json_result("predict", run.path, new_photos / "blue" / "1-1.jpg", new_photos / "red")["answers"]
    assert [entry["class"] for entry in answers] == ["blue", "red", "red", "red"] and Network.calls == before + 6
    assert json_result("predict", run.path, new_photos / "red", "--invert")["answers"][0]["class"] == "blue"
    assert "none of the 2" in str(
        gossip("predict", run.path, new_photos / "blue" / "0.jpg", new_photos / "phone.heic").exception
    )


def test_only_a_few_photos_are_read_ahead() -> None:
    """Limited prefetching bounds the memory use, and lets Ctrl-C return without waiting for all photos."""
    started: list[Any] = []
    photos = read_all(lambda number: started.append(number) or RED, 100_000, lambda done, total: None)
    next(photos)
    photos.close()
    assert len(started) <= PREFETCH_PER_CORE * available_cores()


def first_thumbnail_colour(sheet: Path) -> str:
    """Return the dominant colour of the first thumbnail in an image of thumbnails, or "" if it is grey."""
    colour = Image.open(sheet).getpixel((80, 80))
    return ("red", "green", "blue")[np.argmax(colour)] if len({*colour}) > 1 else ""


def test_eval_mistakes_show_photos_or_explain_missing_previews(run: RunFolder, tmp_path: Path) -> None:
    sheet = tmp_path / "wrong.png"
    report = json_result("eval", run.path, "--mistakes", sheet)
    assert [entry["name"][:6] for entry in report["mistakes"]] == ["green/"] * 2 and first_thumbnail_colour(
        sheet
    ) == "green"
    page = mistakes_report(run.path)
    pixels = np.frombuffer(base64.b64decode(page["mistakes"][0]["pixels"]), np.uint8).reshape(page["shape"])
    assert pixels.mean(axis=(0, 1)).argmax() == 1 and not page["no_pictures"] and not page["is_of_table"]
    for name in (PREVIEWS, HELD_OUT_NAMES_FILE):  # as on a node that got the features from a peer
        (recipe_cache_folder(read_experiment(run).recipe) / name).unlink()
    assert (
        "only their features" in gossip("eval", run.path, "--mistakes", sheet).output
        and first_thumbnail_colour(sheet) == ""
    )
    page = mistakes_report(run.path)
    assert "only their features" in page["no_pictures"] and page["mistakes"][0]["name"].startswith("sample")


def test_eval_on_folder_skips_unknown_classes_and_unreadable_files(run: RunFolder, tmp_path: Path) -> None:
    new_photos = write_photos(tmp_path / "new", ("green", "red"), count=4, seed=1)
    shutil.move(write_photos(tmp_path / "more", ("red",), count=4, seed=2) / "red", new_photos / "pink")
    (new_photos / "red").rename(new_photos / "Red")
    (new_photos / "green" / "0.jpg").write_text("no picture")
    report = json_result("eval", run.model, "--data-dir", new_photos, "--mistakes", tmp_path / "wrong.png")
    assert (report["samples"], report["accuracy"], first_thumbnail_colour(tmp_path / "wrong.png")) == (8, 0.5, "green")
    printed = gossip("eval", run.model, "--data-dir", new_photos).output
    assert "does not know, left out: 4 (pink)" in printed and "cannot be read, left out: 1 (green/0.jpg)" in printed
    assert json_result("eval", run.model, "--data-dir", tmp_path / "cache")["samples"] == 6, "prepared data work too"


def test_eval_extracts_features_from_pixel_dataset(run: RunFolder, tmp_path: Path) -> None:
    folder = tmp_path / "pixels"
    plan_preparation(write_photos(tmp_path / "new", seed=1), folder=folder).run()
    report = json_result(
        "eval", run.path, "--recipe", folder / RECIPE, "--data-dir", folder, "--mistakes", tmp_path / "a.png"
    )
    assert report["accuracy"] == pytest.approx(2 / 3) and first_thumbnail_colour(tmp_path / "a.png") == "green"
    assert "the model knows the classes blue" in str(gossip("eval", run.path, "--recipe", "glyphs").exception)


def test_eval_uses_all_photos_of_a_members_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    install(monkeypatch, tmp_path)
    local_data = Own(data=write_photos(tmp_path / "mine", ("green", "red")), backbone="tiny")
    run = make_photo_run(tmp_path, begin_with(local_data, ["blue"], changes={"model.layers": ["dense classes"]}))
    json_result("eval", run.path, "--mistakes", tmp_path / "a.png")
    peer_photos = write_photos(tmp_path / "theirs", ("blue", "green"), seed=1)
    report = json_result("eval", run.model, "--data-dir", peer_photos, "--mistakes", tmp_path / "b.png")
    assert (report["samples"], report["accuracy"]) == (20, 0.5), "all photos count, not only held-out ones"
    assert first_thumbnail_colour(tmp_path / "a.png") == first_thumbnail_colour(tmp_path / "b.png") == "green"


def test_dashboard_loads_backbone_once_without_blocking_requests(
    run: RunFolder, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A failed download is reported, and retried for the next photo."""
    client = TestClient(application(tmp_path, "key"), base_url="http://localhost:7780")
    client.get("/?key=key")
    photo = tmp_path / "photos" / "red" / "0-0.jpg"
    may_finish_loading = threading.Event()
    loads = []
    tensors = weights.tensors
    expected = load_model(run.path).extractor.features(photo).ravel().tolist()

    def blocking_load(backbone: Any) -> Any:
        loads.append(may_finish_loading.wait(60))
        if len(loads) == 1:
            raise DataError("no network")
        return tensors(backbone)

    def upload_photo() -> dict[str, Any]:
        return client.post("/api/picture?id=run", content=photo.read_bytes(), headers={CSRF_HEADER: "1"}).json()["run"]

    monkeypatch.setattr(weights, "tensors", blocking_load)
    monkeypatch.setattr(extractors, "WAIT_S", 0)
    assert "backbone tiny" in upload_photo()["waiting"] and "features" not in upload_photo()
    may_finish_loading.set()
    monkeypatch.setattr(extractors, "WAIT_S", 60)
    assert upload_photo() == {"error": "no network"}
    assert upload_photo()["features"] == upload_photo()["features"] == pytest.approx(expected) and len(loads) == 2
