"""Tests training on photos: the choice of backbone, the feature cache, and agreement between members.

`Own` describes the local data of one member of a swarm. `begin_with` builds a new swarm's experiment from such data,
and `in_form` prepares a joining member's data to match the swarm's recipe.
"""

import errno
import io
import shutil
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import tiny_backbone
from PIL import Image
from tiny_backbone import TINY, Network, write_photos

import gossip
from gossip.builtin.backbones import cache, weights
from gossip.builtin.backbones.catalog import BACKBONES
from gossip.builtin.backbones.extractor import Extractor
from gossip.builtin.spec import from_canonical, photos
from gossip.builtin.spec.members_data import Own, begin_with, in_form, serialise_shared_samples
from gossip.builtin.spec.own_data import plan_preparation
from gossip.commands.data import suggest_experiment
from gossip.data import images
from gossip.data.previews import open_previews
from gossip.data.sources.opening import open_source
from gossip.data.store import load_dataset
from gossip.errors import DataError, GossipError, SpecError


@pytest.fixture(autouse=True)
def tiny(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    tiny_backbone.install(monkeypatch, tmp_path)


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    return write_photos(tmp_path / "photos")


def test_photo_experiment_records_backbone_and_checksum(folder: Path) -> None:
    experiment = gossip.experiment(folder)
    assert (experiment.model.backbone, experiment.recipe.shape) == ("tiny", (1, TINY.features, 1))
    assert from_canonical(experiment.canonical()).model.backbone_sha256 == TINY.sha256
    assert gossip.experiment(folder, backbone="none").recipe.shape == (64, 64, 3)


def test_convolutional_layers_disable_default_backbone(folder: Path) -> None:
    layers = ["conv 4 3x3 same", "relu", "dense classes"]
    assert not gossip.experiment(folder, {"model.layers": layers}).model.backbone


def test_small_images_and_tables_get_no_backbone_by_default() -> None:
    random = np.random.RandomState(0)
    labels = [0, 1] * 10
    digits = random.randint(0, 255, (20, 28, 28), np.uint8)
    rows = random.standard_normal((20, 5))
    assert not gossip.experiment(digits, labels).model.backbone and not gossip.experiment(rows, labels).model.backbone
    assert gossip.experiment(digits, labels, backbone="tiny").model.backbone == "tiny"
    with pytest.raises(SpecError, match="these data are a table"):
        gossip.experiment(rows, labels, backbone="tiny")


def test_faster_backbone_is_chosen_when_extraction_would_be_slow(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(BACKBONES, "tiny")
    monkeypatch.setitem(BACKBONES, "large", replace(TINY, name="large", gflop=30.0))
    monkeypatch.setitem(BACKBONES, "tiny", TINY)
    monkeypatch.setattr(weights, "fetch", lambda backbone: None)
    monkeypatch.setattr(photos, "available_cores", lambda: 1)
    monkeypatch.setattr(photos, "gflops", lambda: 2.0)
    assert photos.choose(open_source(folder)).backbone.name == "large"  # 30 photos take 15 s each
    monkeypatch.setattr(photos, "gflops", lambda: 1.0)
    choice = photos.choose(open_source(folder))
    assert choice.backbone == TINY and "large is more accurate, but would take 15 min" in choice.note


def test_missing_weights_offline_do_not_fall_back_to_pixels(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("GOSSIP_CACHE", str(tmp_path / "empty"))
    with pytest.raises(weights.WeightsError, match=r"HF_HUB_OFFLINE is set.*--backbone none"):
        gossip.experiment(folder)
    assert gossip.experiment(folder, backbone="none").recipe.shape == (64, 64, 3)


def test_only_new_and_damaged_features_are_computed_again(folder: Path, tmp_path: Path) -> None:
    plan_preparation(folder, backbone="tiny").run()
    assert Network.calls == 30
    moved = write_photos(folder.rename(tmp_path / "moved"), count=2, seed=1)
    damaged = next(path for path in (tmp_path / "cache" / "features").rglob("*") if path.is_file())
    damaged.write_bytes(bytes(damaged.stat().st_size))
    assert plan_preparation(moved, backbone="tiny").run().recipe.train_samples == 30
    assert Network.calls == 30 + 6 + 1  # the first run, six new photos, and one damaged cache entry


@pytest.mark.parametrize("error", [KeyboardInterrupt(), OSError(errno.ENOSPC, "No space left on device")])
def test_cached_features_survive_ctrl_c_and_full_disk(
    folder: Path, monkeypatch: pytest.MonkeyPatch, error: BaseException
) -> None:
    write = cache.write_atomically
    written = []

    def failing_write(path: Path, content: bytes, durable: bool) -> None:
        if len(written) >= 10:
            raise error
        written.append(write(path, content, durable=durable))

    with monkeypatch.context() as patch, pytest.raises(DataError if isinstance(error, OSError) else KeyboardInterrupt):
        patch.setattr(cache, "write_atomically", failing_write)
        plan_preparation(folder, backbone="tiny").run()
    Network.calls = 0
    assert plan_preparation(folder, backbone="tiny").run().warning_lines == ()
    assert Network.calls == 30 - len(written)


def test_previews_match_held_out_photos_and_unreadable_ones_are_reported(folder: Path) -> None:
    for number in range(6):
        (folder / "red" / f"cut{number}.jpg").write_bytes((folder / "red" / f"0-{number}.jpg").read_bytes()[:700])
    prepared = plan_preparation(folder, backbone="tiny").run()
    assert "cannot be read, left out: 6" in prepared.warning_lines[0]
    preview = open_previews(prepared.folder)
    for number, label in enumerate(load_dataset(prepared.recipe, str(prepared.folder)).test_labels):
        colour = np.asarray(Image.open(io.BytesIO(preview(number)))).mean(axis=(0, 1))
        assert ("red", "green", "blue")[colour.argmax()] == prepared.recipe.classes[label]
    assert preview(prepared.recipe.test_samples) is None


def test_features_ignore_exif_rotation_transparency_and_size(monkeypatch: pytest.MonkeyPatch) -> None:
    def features(picture: Image.Image, kind: str = "JPEG", **options: object) -> np.ndarray:
        content = io.BytesIO()
        picture.save(content, kind, **options)
        return Extractor(TINY).features(content.getvalue()).ravel()

    quarters = np.array([[(200, 0, 0), (0, 200, 0)], [(0, 0, 200), (255, 255, 255)]], np.uint8)
    upright = Image.fromarray(quarters).resize((96, 72), Image.Resampling.NEAREST)
    transparent = np.array(upright.convert("RGBA"))
    transparent[36:, 48:] = 0
    exif = Image.Exif()
    exif[images.ORIENTATION] = 6  # display rotated by 90 degrees clockwise
    # The large photo exceeds this unless it is decoded at an eighth of its size.
    monkeypatch.setattr(images, "PIXELS_MAX", 100_000)
    rotated = features(upright.transpose(Image.Transpose.ROTATE_90), exif=exif)
    for variant in rotated, features(Image.fromarray(transparent), "PNG"), features(upright.resize((960, 720))):
        assert variant @ features(upright) > 0.99
    assert features(upright.convert("L")) @ features(upright.convert("L").convert("RGB")) > 0.99
    assert features(upright.transpose(Image.Transpose.ROTATE_90)) @ features(upright) < 0.9


def test_joining_member_uses_swarm_backbone_and_shares_only_features(tmp_path: Path) -> None:
    recipe = begin_with(Own(data=write_photos(tmp_path / "first", ("red",))), ["green", "blue"]).recipe
    notices = []
    joiner_photos = write_photos(tmp_path / "second", ("green", "blue"))
    prepared = in_form(Own(data=joiner_photos, say=notices.append), recipe)
    assert (prepared.recipe.backbone, prepared.recipe.std) == ("tiny", recipe.std) and "20 photos" in notices[0]
    content, count = serialise_shared_samples(load_dataset(recipe, str(prepared.folder)), 0.5)
    assert len(content) == count * (4 * TINY.features + 2)  # float32 features and a 2-byte label per sample
    with pytest.raises(SpecError, match="this swarm's backbone is tiny, not none"):
        in_form(Own(data=joiner_photos, backbone="none"), recipe)


def test_offline_joiner_needs_local_weights(folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    recipe = begin_with(Own(data=folder)).recipe
    monkeypatch.setenv("GOSSIP_CACHE", str(tmp_path / "empty"))
    with pytest.raises(GossipError, match="weights of tiny"):
        in_form(Own(data=folder), recipe)
    assert in_form(Own(data=folder, backbone=str(tmp_path / "tiny")), recipe).warning_lines == ()


def test_held_out_split_is_independent_of_file_names(folder: Path, tmp_path: Path) -> None:
    first = begin_with(Own(data=folder))
    copy = Path(shutil.copytree(folder, tmp_path / "copy"))
    for path in [*copy.rglob("*.jpg")]:
        path.rename(path.with_name(f"other-{path.name}"))
    second = in_form(Own(data=copy), first.recipe)
    first_dataset, second_dataset = (
        load_dataset(first.recipe, str(data_dir)) for data_dir in (first.node.data_dir, second.folder)
    )
    assert {row.tobytes() for row in first_dataset.test_images} == {row.tobytes() for row in second_dataset.test_images}


@pytest.mark.slow
def test_lists_of_paths_images_and_arrays_give_same_dataset(folder: Path) -> None:
    paths = sorted(folder.glob("*/*.jpg"))
    labels = [path.parent.name for path in paths]
    pixels = [np.asarray(Image.open(path)) for path in paths]
    forms = [
        paths,
        np.array([str(path) for path in paths]),
        [Image.fromarray(image).quantize() for image in pixels],
        [image[:, : 96 - number % 2] for number, image in enumerate(pixels)],
    ]
    expected = load_dataset(gossip.experiment(paths, labels).recipe)
    by_path = {str(path): Extractor(TINY).features(path) for path in paths}
    assert np.allclose(expected.test_images, [by_path[name] for name in expected.test_names], atol=1e-6)
    for form in forms:
        dataset = load_dataset(gossip.experiment(form, labels).recipe)
        assert (dataset.train_labels == expected.train_labels).all()
        assert np.allclose(dataset.train_images, expected.train_images, atol=0.03)
    assert gossip.experiment(forms[3], labels, backbone="none").recipe.shape == (64, 64, 3)
    assert begin_with(Own(data=(paths, labels))).recipe.backbone == "tiny"


def test_invalid_photo_list_raises_data_error(folder: Path) -> None:
    path = folder / "red" / "0-0.jpg"
    with Image.open(path) as closed:
        pass
    for inputs, message in (
        ([path, folder / "gone.jpg"], "gone.jpg: cannot be read"),
        ([path], "1 images and 2 labels"),
        ([path, 7], r"images\[1\]: a value of type int"),
        ([closed, path], "closed or damaged"),
    ):
        with pytest.raises(DataError, match=message):
            gossip.experiment(inputs, ["a", "b"])


def test_time_estimate_counts_only_uncached_photos(folder: Path) -> None:
    preparation = plan_preparation(folder, backbone="tiny")
    assert preparation.forecast().startswith("30 photos; computing their features with tiny")
    assert f"the features of {30 - Network.calls} of them" in preparation.forecast(), "the cache is partly filled"
    preparation.run()
    assert "computing" not in preparation.forecast()
    forecast = plan_preparation(write_photos(folder, count=2, seed=1), backbone="tiny").forecast()
    assert (
        forecast.startswith("36 photos; computing the features of 6 of them")
        and "Ctrl-C keeps the progress so far" in forecast
    )


def test_backbone_of_prepared_experiment_cannot_be_changed(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    suggest_experiment(folder, 2, "", "", {})
    assert "Change anything but the backbone" in Path("photos.toml").read_text()
    with pytest.raises(SpecError, match=r"cannot be changed to 'none' here.* gossip train PHOTOS --backbone none"):
        gossip.experiment("photos.toml", backbone="none")
