"""A model with a backbone after its run: from Python, in gossip predict and gossip eval, and on the board."""

from __future__ import annotations

import base64
import csv
import shutil
import threading
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from photo_runs import run_of_photos
from PIL import Image
from starlette.testclient import TestClient
from tiny_backbone import COLOURS, TINY, Network, install, write_photos

from gossip import load_model
from gossip.apps.board import extractors
from gossip.apps.board.access import HEADER
from gossip.apps.board.app import application
from gossip.apps.board.mistakes import examined
from gossip.backbones import weights
from gossip.backbones.catalog import BACKBONES
from gossip.data.chunks import NAMES, RECIPE
from gossip.data.previews import PREVIEWS
from gossip.data.store import cache_of
from gossip.errors import DataError, SpecError
from gossip.platforms.limits import available_cores
from gossip.runs import RunFolder
from gossip.runs.many_photos import AHEAD, read_all
from gossip.runs.run_row import read_row
from gossip.runs.trained_model import open_checkpoint
from gossip.spec.members_data import Own, begin_with
from gossip.spec.own_data import preparation_of
from tests.commands.test_evaluate import gossip, result

RED, BLUE = (np.full((50, 70, 3), COLOURS[name], np.uint8) for name in ("red", "blue"))


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> RunFolder:
    install(monkeypatch, tmp_path)
    return run_of_photos(tmp_path)


def test_photos_in_every_form_get_the_same_answer(run: RunFolder, tmp_path: Path) -> None:
    model, path = load_model(run.model), tmp_path / "photos" / "red" / "0-3.jpg"
    assert (model.backbone, model.shape, model.is_of_table, model.columns) == ("tiny", TINY.shape, False, ())
    pixels, features = np.asarray(Image.open(path)), model.extractor.features(path)
    ones = [path, str(path), path.read_bytes(), pixels, pixels / 255, model.read(path), features, features.ravel()]
    ones += [Image.fromarray(pixels), pixels.transpose(2, 0, 1)[None]]
    twos = [
        [path, pixels],
        np.stack([pixels] * 2),
        np.stack([pixels.transpose(2, 0, 1)] * 2),
        np.array([str(path)] * 2),
    ]
    twos += [np.stack([features] * 2), np.stack([features.ravel()] * 2).astype(np.float16)]
    expected = model.predict(path)[1]
    for count, forms in ((1, ones), (2, twos)):
        for given in forms:
            labels, probabilities = model.predict(given)
            assert labels == ["red"] * count and np.allclose(probabilities, expected, atol=1e-3)
    assert model.evaluate([RED, BLUE[:9], BLUE], [2, 0, 1]).accuracy == pytest.approx(2 / 3)


def test_grey_arrays_are_photos_even_if_as_wide_as_the_features(run: RunFolder) -> None:
    model, grey = load_model(run.model), np.random.RandomState(0).randint(0, 255, (40, TINY.features), np.uint8)
    expected = model.predict(np.dstack([grey] * 3))[1]
    for given, count in ((grey, 1), (grey / 255, 1), (grey[..., None], 1), (np.stack([grey] * 2), 2)):
        probabilities = model.predict(given)[1]
        assert len(probabilities) == count and np.allclose(probabilities, expected)


def test_what_is_no_photo_gets_one_error(run: RunFolder) -> None:
    model = load_model(run.model)
    for given, said in (
        ([], "images: none"),
        (RED.transpose(2, 0, 1), "may be 3 grey photos, or one photo with its channels first"),
        ([RED, 7], r"images\[1\]: a int"),
        (np.zeros((5, 4096), np.uint8), "expected the pixels of a photo"),
        (np.zeros((2, 1, 25, 1), np.float32), r"expected \[n, 1, 24, 1\]"),
        (np.full((2, 1, 24, 1), np.nan), "only finite numbers"),
        (RED - 300.0, "before they were normalised"),
        (b"text", "not a readable picture"),
    ):
        with pytest.raises(DataError, match=said):
            model.predict(given)


def test_a_model_file_on_another_machine(run: RunFolder, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Missing weights are one error, not each photo's. Features need none. Other weights are never used."""
    features = load_model(run.model).extractor.features(RED)
    monkeypatch.setenv("GOSSIP_CACHE", str(tmp_path / "empty"))
    assert load_model(run.model).predict(features)[0] == ["red"]
    for words in (("predict", run.model), ("eval", run.model, "--data-dir")):
        error = gossip(*words, tmp_path / "photos").exception
        assert isinstance(error, weights.WeightsError) and "can be read" not in str(error)
    weights.named(str(tmp_path / "tiny"))
    assert result("predict", run.model, tmp_path / "photos" / "blue" / "0-0.jpg")["class"] == "blue"
    monkeypatch.setitem(BACKBONES, "tiny", replace(TINY, sha256="0" * 64))
    with pytest.raises(SpecError, match=r"model\.safetensors: the backbone tiny with the checksum"):
        load_model(run.model).predict(RED)


def test_a_checkpoint_and_the_list_of_runs_know_the_backbone(run: RunFolder) -> None:
    checkpoint = run.checkpoints.save(1, {"x": load_model(run.model).found.x}, {})
    assert open_checkpoint(run.path, checkpoint).predict(BLUE)[0] == ["blue"]
    row = read_row(run.path, "run")
    assert (row["backbone"], row["is_of_table"]) == ("tiny", False)


def test_predict_goes_on_past_unreadable_pictures_and_computes_each_once(run: RunFolder, tmp_path: Path) -> None:
    new = write_photos(tmp_path / "new", ("blue", "red"), count=3, seed=1)
    (new / "blue" / "0.jpg").write_bytes((new / "blue" / "1-0.jpg").read_bytes()[:700])
    (new / "phone.heic").write_bytes(b"ftypheic")
    before, told = Network.calls, result("predict", run.path, new, "--out", tmp_path / "a.csv")
    assert {each["name"] for each in told["unreadable"]} == {"blue/0.jpg", "phone.heic"}
    assert (told["files"]["found"], told["files"]["read"], len(told["files"]["left_out"])) == (8, 6, 2)
    packed = shutil.make_archive(str(tmp_path / "packed"), "zip", new)
    assert "8 files found, 6 read, 2 left out" in gossip("predict", run.path, packed).output
    rows = [*csv.DictReader((tmp_path / "a.csv").read_text().splitlines())]
    assert len(rows) == 6 and all(row["name"].startswith(row["class"]) for row in rows)
    several = result("predict", run.path, new / "blue" / "1-1.jpg", new / "red")["answers"]
    assert [each["class"] for each in several] == ["blue", "red", "red", "red"] and Network.calls == before + 6
    assert result("predict", run.path, new / "red", "--invert")["answers"][0]["class"] == "blue"
    assert "none of the 2" in str(gossip("predict", run.path, new / "blue" / "0.jpg", new / "phone.heic").exception)


def test_only_a_few_photos_are_read_ahead() -> None:
    """So the memory does not grow with their number, and Ctrl-C does not wait for all of them."""
    begun: list[Any] = []
    coming = read_all(lambda number: begun.append(number) or RED, 100_000, lambda done, total: None)
    next(coming)
    coming.close()
    assert len(begun) <= AHEAD * available_cores()


def first_tile(sheet: Path) -> str:
    """The strongest colour of a sheet's first picture; "" for grey."""
    colour = Image.open(sheet).getpixel((80, 80))
    return ("red", "green", "blue")[np.argmax(colour)] if len({*colour}) > 1 else ""


def test_mistakes_show_the_photos_or_say_why_not(run: RunFolder, tmp_path: Path) -> None:
    sheet = tmp_path / "wrong.png"
    told = result("eval", run.path, "--mistakes", sheet)
    assert [each["name"][:6] for each in told["mistakes"]] == ["green/"] * 2 and first_tile(sheet) == "green"
    page = examined(run.path)
    pixels = np.frombuffer(base64.b64decode(page["mistakes"][0]["pixels"]), np.uint8).reshape(page["shape"])
    assert pixels.mean(axis=(0, 1)).argmax() == 1 and not page["no_pictures"] and not page["is_of_table"]
    for name in (PREVIEWS, NAMES):  # as on a node that got the features from a peer
        (cache_of(run.experiment().recipe) / name).unlink()
    assert "only their features" in gossip("eval", run.path, "--mistakes", sheet).output and first_tile(sheet) == ""
    page = examined(run.path)
    assert "only their features" in page["no_pictures"] and page["mistakes"][0]["name"].startswith("sample")


def test_eval_on_a_folder_of_new_photos(run: RunFolder, tmp_path: Path) -> None:
    new = write_photos(tmp_path / "new", ("green", "red"), count=4, seed=1)
    shutil.move(write_photos(tmp_path / "more", ("red",), count=4, seed=2) / "red", new / "pink")
    (new / "red").rename(new / "Red")
    (new / "green" / "0.jpg").write_text("no picture")
    told = result("eval", run.model, "--data-dir", new, "--mistakes", tmp_path / "wrong.png")
    assert (told["samples"], told["accuracy"], first_tile(tmp_path / "wrong.png")) == (8, 0.5, "green")
    printed = gossip("eval", run.model, "--data-dir", new).output
    assert "does not know, left out: 4 (pink)" in printed and "cannot be read, left out: 1 (green/0.jpg)" in printed
    assert result("eval", run.model, "--data-dir", tmp_path / "cache")["samples"] == 6, "the prepared data's place"


def test_eval_on_a_data_set_of_pixels(run: RunFolder, tmp_path: Path) -> None:
    folder = tmp_path / "pixels"
    preparation_of(write_photos(tmp_path / "new", seed=1), folder=folder).run()
    told = result("eval", run.path, "--recipe", folder / RECIPE, "--data-dir", folder, "--mistakes", tmp_path / "a.png")
    assert told["accuracy"] == pytest.approx(2 / 3) and first_tile(tmp_path / "a.png") == "green"
    assert "the model knows the classes blue" in str(gossip("eval", run.path, "--recipe", "glyphs").exception)


def test_eval_on_members_own_photos(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    install(monkeypatch, tmp_path)
    own = Own(data=write_photos(tmp_path / "mine", ("green", "red")), backbone="tiny")
    run = run_of_photos(tmp_path, begin_with(own, ["blue"], changes={"model.layers": ["dense classes"]}))
    result("eval", run.path, "--mistakes", tmp_path / "a.png")
    theirs = write_photos(tmp_path / "theirs", ("blue", "green"), seed=1)
    told = result("eval", run.model, "--data-dir", theirs, "--mistakes", tmp_path / "b.png")
    assert (told["samples"], told["accuracy"]) == (20, 0.5), "all count, not only those that a member would hold out"
    assert first_tile(tmp_path / "a.png") == first_tile(tmp_path / "b.png") == "green"


def test_the_board_loads_a_backbone_once_and_never_waits_for_it(
    run: RunFolder, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A failed download is said, and tried again for the next photo."""
    client = TestClient(application(tmp_path, "key"), base_url="http://localhost:7780")
    client.get("/?key=key")
    photo, may_end, loads, tensors = tmp_path / "photos" / "red" / "0-0.jpg", threading.Event(), [], weights.tensors
    expected = load_model(run.path).extractor.features(photo).ravel().tolist()

    def slowly(backbone: Any) -> Any:
        loads.append(may_end.wait(60))
        if len(loads) == 1:
            raise DataError("no network")
        return tensors(backbone)

    def drop() -> dict[str, Any]:
        return client.post("/api/picture?id=run", content=photo.read_bytes(), headers={HEADER: "1"}).json()["run"]

    monkeypatch.setattr(weights, "tensors", slowly)
    monkeypatch.setattr(extractors, "WAIT_S", 0)
    assert "backbone tiny" in drop()["waiting"] and "features" not in drop()
    may_end.set()
    monkeypatch.setattr(extractors, "WAIT_S", 60)
    assert drop() == {"error": "no network"}
    assert drop()["features"] == drop()["features"] == pytest.approx(expected) and len(loads) == 2
