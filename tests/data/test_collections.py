"""Tests class inference on realistic photo collections, and that every file is either read or reported."""

import io
import json
import os
import random
import zlib
from collections import Counter
from pathlib import Path

import numpy as np
import pytest
from click.testing import CliRunner
from PIL import Image
from written_files import tarred, write, zipped

from gossip.commands.cli import cli
from gossip.data.chunks import damaged_chunks
from gossip.data.sources.account import HIDDEN, NOT_PICTURES, FileSummary, load_file_summary
from gossip.data.sources.opening import is_own_data, open_source, source_fingerprint
from gossip.data.sources.picture_files import CANNOT_OPEN, OTHER_FORMATS, PLACEHOLDERS, RAW, VIDEOS
from gossip.data.sources.preparing import DEFAULTS, VIDEO_FRAMES_WARNING, plan, prepare
from gossip.data.store import load_dataset
from gossip.errors import DataError

PER_CLASS = 6
CLASS_COUNTS = {"lotus": PER_CLASS, "rose": PER_CLASS}


def photo(seed: str, side: int = 8, kind: str = "PNG") -> bytes:
    pixels = np.random.default_rng(zlib.crc32(seed.encode())).integers(0, 256, (4, 4, 3), np.uint8)
    Image.fromarray(pixels).resize((side, side)).save(stream := io.BytesIO(), kind)
    return stream.getvalue()


def photos_in(folders: str, count: int = PER_CLASS) -> dict[str, bytes]:
    """Return `count` distinct photos for each comma-separated folder. A * expands to both lotus and rose."""
    paths = (folder.replace("*", name) for folder in folders.split(", ") for name in CLASS_COUNTS)
    return {f"{path}/IMG_{number}.png": photo(f"{path}{number}") for path in paths for number in range(count)}


def count_classes(path: Path, label: str = "", known: tuple[str, ...] = ()) -> dict[str, int]:
    """Return the number of photos per class. `label` is the --label option, and `known` lists existing classes."""
    source = open_source(path, label, known)
    skip_counts(source.diagnostics.file_summary(len(source.items)))
    return Counter(item.label for item in source.items)


def skip_counts(summary: FileSummary) -> dict[str, int]:
    """Check that the summary's counts add up, and return the number of skipped files per reason."""
    assert summary.found == summary.read + sum(entry.count for entry in summary.left_out)
    assert summary.classes_from
    return {entry.reason: entry.count for entry in summary.left_out}


def prepare_and_summarise(path: Path) -> FileSummary:
    recipe = prepare(plan(open_source(path), DEFAULTS), out := path.with_name(f"{path.name}-out"), "test")
    assert load_file_summary(out).read == recipe.train_samples + recipe.test_samples
    return load_file_summary(out)


# Files whose suffix is missing or misleading, unsupported formats, cloud placeholders and system files.
MIXED_FILES = {
    "lotus/saved": photo("a", kind="JPEG"),
    "lotus/b.jpg_large": photo("b", kind="JPEG"),
    "lotus/converted.heic": photo("c", kind="JPEG"),
    "bee/1.NEF": photo("its thumbnail", kind="TIFF"),
    "bee/2": b"\0\0\0\x18ftypcrx ",
    "rose/3.jxl": b"\xff\x0a",
    "rose/renamed.jpg": b"\0\0\0\x18ftypheic",
    "rose/.4.jpg.icloud": b"bplist00",
    "rose/5.jpg": b"version https://git-lfs",
    "rose/IMG_1.MOV": b"x",
    "rose/IMG_1.AAE": b"<?xml",
    "rose/@eaDir/IMG_1.png/THUMB.jpg": photo("d"),
    "#recycle/rose/6.png": photo("e"),
}


def test_data_look_reports_files_by_detected_type(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GOSSIP_CACHE", str(tmp_path / "cache"))
    monkeypatch.chdir(tmp_path)
    root = write(tmp_path / "in", photos_in("*") | MIXED_FILES)
    (root / "tulip").mkdir()
    for _ in ("prepared", "cached"):  # the second call reads the cache, and must report the same
        output = CliRunner().invoke(cli, ["data", "look", "in", "--json"]).stdout
        summary = json.loads(output.splitlines()[-1])["files"]
        left_out = {entry["reason"]: entry["count"] for entry in summary["left_out"]}
        assert left_out == {RAW: 2, OTHER_FORMATS: 2, PLACEHOLDERS: 2, VIDEOS: 1, NOT_PICTURES: 1, HIDDEN: 2}
        assert "25 files found, 15 read, 10 left out" in output
        assert "not classes: 2 (bee, tulip)" in output
    before = source_fingerprint(root)
    assert (
        source_fingerprint(write(root, {".DS_Store": b""}))
        == before
        != source_fingerprint(write(root, {"rose/.9.jpg.icloud": b""}))
    )


@pytest.mark.parametrize(
    ("folders", "folders_per_class", "test_folders_per_class"),
    [
        ("phone/*, camera/*", 2, 0),
        ("Anna's iPhone/*, ben/*", 2, 0),
        ("*/phone, */camera", 2, 0),
        ("2023/lotus, 2024/rose", 1, 0),
        ("2023/May/*, 2024/June/*", 2, 0),
        ("2023/05/*, 2024/06/*, 2024/07/*", 3, 0),
        ("*/plant 1, */plant 2", 2, 0),
        ("*, */close-ups", 2, 0),
        ("*, from grandma/*", 2, 0),
        ("*, test/*", 2, 1),
        ("train/*, valid/*, extra/*, examples", 3, 1),
        ("train/*, test", 1, 0),
        ("train/*, test/unknown", 1, 0),
        ("images/*, annotations/*", 1, 0),
        ("train/*, test/Lotus, test/roses", 2, 1),
        ("train/phone/*, train/camera/*, test/*", 3, 1),
        ("phone/train/*, phone/test/*, camera/*", 3, 1),
        ("*, Trash, Recently Deleted/*, */thumbnails", 1, 0),
        ("*, DCIM/100APPLE, 2024, unsorted", 1, 0),
        ("*, 2023/05, 2024/06", 1, 0),
        ("Google Photos/*, Google Photos/Photos from 2025, Google Photos/Archive, Google Photos/Bin", 1, 0),
        ("*/images, */masks", 1, 0),
        ("trash/*", 1, 0),
        ("train/*, tests/*, evaluation/*", 3, 2),
        ("entrenamiento/*, prueba/*", 2, 1),
        ("训练集/*, 测试集/*", 2, 1),
        ("*, validation, Neuer Ordner (2)", 1, 0),
        ("train/*, test/*, train/thumbnails, test/thumbnails", 2, 1),
        ("*-samples", 1, 0),
    ],
)
def test_split_date_and_device_folders_are_not_classes(
    tmp_path: Path, folders: str, folders_per_class: int, test_folders_per_class: int
) -> None:
    root = write(tmp_path, photos_in(folders))
    assert (
        count_classes(root)
        == count_classes(root, known=(*CLASS_COUNTS,))
        == dict.fromkeys(CLASS_COUNTS, folders_per_class * PER_CLASS)
    )
    assert sum(bool(item.is_held_out) for item in open_source(root).items) == 2 * PER_CLASS * test_folders_per_class


@pytest.mark.parametrize(
    "folders",
    [
        "glass, glasses, paper, trash",
        "camera, phone, cup, train",
        "phone, no phone",
        "500, 1000, 2000",
        "Class 1, Class 2",
        "folder, photo, cup",
        "chess set 1, lego set 2",
        "flowers/lotus, flowers/rose, insects/ant, insects/bee",
        "2023/0, 2023/1, 2024/0, 2024/1",
        "train/test, train/essay, train/quiz, val/test, val/essay, val/quiz",
        "train/iPhone 12, train/iPhone 13, test/iPhone 12, test/iPhone 13",
        "train/2019, train/2020, test/2019, test/2020",
    ],
)
def test_classes_named_like_splits_or_devices_are_kept(tmp_path: Path, folders: str) -> None:
    source = open_source(write(tmp_path, photos_in(folders)))
    assert {*source.classes} == {folder.rpartition("/")[2] for folder in folders.split(", ")}
    assert not source.diagnostics.lines()


def test_suspicious_and_misspelt_class_names_are_reported(tmp_path: Path) -> None:
    assert "1 (iPhone 13)" in open_source(write(tmp_path / "a", photos_in("*, iPhone 13"))).diagnostics.lines()[0]
    with pytest.raises(DataError, match="louts is only held out, and lotus is only trained on"):
        open_source(write(tmp_path / "b", photos_in("train/*, test/rose, test/louts")))


@pytest.mark.parametrize(
    ("folders", "label", "message"),
    [
        ("*, lotus (1), rose - Copy", "", "not classes: 2 (lotus (1), rose - Copy)"),
        ("train/*, train/bin, test/*, test/bin", "", "if they are not classes: 1 (bin)"),
        ("*, chair, Trash", "", "not classes: 1 (Trash)"),
        ("train/*, toets/*", "", "training data too: toets/lotus, toets/rose"),
        ("anna/*, ben/*, Trash/rose", "folder:2", "to leave them out: 1 (Trash/rose)"),
    ],
)
def test_suspicious_folders_are_read_with_a_warning(tmp_path: Path, folders: str, label: str, message: str) -> None:
    diagnostics = open_source(write(tmp_path, photos_in(folders)), label).diagnostics
    assert message in " ".join([diagnostics.classes_from, *diagnostics.lines()])


def photos_with_prefixes(*prefixes: str) -> dict[str, bytes]:
    return {f"{prefix}{number}.png": photo(f"{prefix}{number}") for prefix in prefixes for number in range(PER_CLASS)}


@pytest.mark.parametrize("prefixes", [("train_", "test_"), ("train/a", "val/b"), ("GOPR", "DJI_")])
def test_split_and_camera_prefixes_in_file_names_are_not_classes(tmp_path: Path, prefixes: tuple[str, str]) -> None:
    with pytest.raises(DataError, match="without a class"):
        open_source(write(tmp_path, photos_with_prefixes(*prefixes)))


def test_file_names_that_contradict_folders_are_suggested_as_labels(tmp_path: Path) -> None:
    root = write(tmp_path / "people", photos_with_prefixes("anna/lotus_", "anna/rose_", "ben/lotus_", "ben/rose_"))
    assert open_source(root).diagnostics.classes_from.endswith("(lotus, rose): --label filename")
    assert (
        "--label"
        not in open_source(
            write(tmp_path / "same", photos_with_prefixes("lotus/lotus_", "rose/rose_"))
        ).diagnostics.classes_from
    )
    years = photos_with_prefixes("train/2023/lotus_", "train/2024/rose_", "test/2023/rose_", "test/2024/lotus_")
    assert count_classes(write(tmp_path / "years", years)).keys() == CLASS_COUNTS.keys()


def test_masks_and_the_output_of_runs_are_not_samples(tmp_path: Path) -> None:
    masks = {name: photo(name) for name in ("lotus/IMG_0_mask.png", "lotus/IMG_0_mask_1.png", "rose/with_mask.png")}
    before = source_fingerprint(write(tmp_path, photos_in("*") | masks))
    assert source_fingerprint(write(tmp_path, {"runs/a/run.json": b"{}", "runs/a/mistakes.png": photo("")})) == before
    assert count_classes(tmp_path) == {"lotus": PER_CLASS, "rose": PER_CLASS + 1}


def test_ambiguous_folder_level_is_resolved_by_label_option_or_known_classes(tmp_path: Path) -> None:
    root = write(tmp_path, photos_in("anna/*, ben/*"))
    with pytest.raises(DataError, match="--label folder:1 for anna, ben, or --label folder:2 for the subfolders lotus"):
        open_source(root)
    assert (
        count_classes(root, "folder:2")
        == count_classes(root, "folder:-1")
        == count_classes(root, known=("lotus", "bee"))
    )
    assert [*count_classes(root, "folder:1")] == ["anna", "ben"]
    assert count_classes(root, "folder:1+2")["ben rose"] == PER_CLASS
    for wrong in ("folder:3", "species"):
        with pytest.raises(DataError, match=f"--label {wrong}"):
            open_source(root, wrong)


@pytest.mark.parametrize(
    ("folders", "count"),
    [
        ("2023, 2024", 6),
        ("2023/05, 2024/06", 6),
        ("phone, camera", 6),
        ("100APPLE, 101APPLE", 6),
        ("a, b, c, d, e, f", 2),
    ],
)
def test_generic_folders_need_a_table_or_label_option(tmp_path: Path, folders: str, count: int) -> None:
    root = write(tmp_path, files := photos_in(folders, count))
    with pytest.raises(DataError, match="if they are classes: --label folder:1"):
        open_source(root)
    assert len(count_classes(root, "folder:1")) == len(folders.split(", "))
    rows = "".join(f"{name},{[*CLASS_COUNTS][number % 2]}\n" for number, name in enumerate(files))
    assert count_classes(write(root, {"labels.csv": f"file,label\n{rows}".encode()})) == CLASS_COUNTS
    assert open_source(root).diagnostics.classes_from == "the column label of labels.csv, because of its name"


@pytest.mark.parametrize("folders", ["lotus/2023, lotus/2024", "phone/lotus, camera/lotus", "lotus/pond, lotus/park"])
def test_single_class_is_accepted_with_known_classes(tmp_path: Path, folders: str) -> None:
    assert count_classes(write(tmp_path, photos_in(f"{folders}, Trash")), known=(*CLASS_COUNTS,)) == {
        "lotus": 2 * PER_CLASS
    }


def test_teachable_machine_projects_and_nested_archives_are_read(tmp_path: Path) -> None:
    project = {f"{name}-!-{n}.jpg": photo(f"{name}{n}") for name in ("Class 1", "on/off") for n in range(PER_CLASS)}
    path = write(tmp_path, {"project.tm": zipped(project | {"manifest.json": b"{}"})}) / "project.tm"
    assert is_own_data(path)
    assert (
        count_classes(path)
        == count_classes(tmp_path)
        == {
            "Class 1": PER_CLASS,
            "on/off": PER_CLASS,
        }
    )
    samples = {
        f"{name}-samples.zip": zipped({f"{n}.jpg": photo(f"{name}{n}") for n in range(PER_CLASS)})
        for name in CLASS_COUNTS
    }
    assert count_classes(write(tmp_path / "samples", samples | {"sheet.png": photo("")})) == CLASS_COUNTS
    assert count_classes(write(tmp_path, {"all.zip": zipped(samples)}) / "all.zip") == CLASS_COUNTS
    assert count_classes(tarred(tmp_path / "all.tar", "w", samples)) == CLASS_COUNTS


def test_empty_label_table_is_reported_and_roboflow_tables_are_read(tmp_path: Path) -> None:
    """Roboflow's one-hot table for a small split may lack a class."""
    with pytest.raises(DataError, match=r"labels\.csv has no rows"):
        open_source(write(tmp_path / "empty", photos_in("images") | {"labels.csv": b"file,label\n"}))
    rows = "filename, bee, lotus, rose\n" + "".join(f"IMG_{n}.png, 0, {n % 2}, {1 - n % 2}\n" for n in range(PER_CLASS))
    tables = {f"{part}/_classes.csv": rows.encode() for part in ("train", "valid")}
    assert count_classes(write(tmp_path / "roboflow", photos_in("train, valid") | tables)) == CLASS_COUNTS
    assert (
        count_classes(write(tmp_path / "packed", {"images.zip": zipped(photos_in("train, valid"))} | tables))
        == CLASS_COUNTS
    )


@pytest.mark.posix("links and FIFOs")
def test_symlinks_are_followed_once_and_pipes_are_skipped(tmp_path: Path) -> None:
    root = write(tmp_path, photos_in("in/lotus, elsewhere")) / "in"
    for link, target in {"rose": "../elsewhere", "best": "lotus", "up": "..", "lotus/gone.jpg": "nowhere"}.items():
        (root / link).symlink_to(target)
    os.mkfifo(root / "lotus/pipe.jpg")
    assert count_classes(root) == CLASS_COUNTS
    assert skip_counts(prepare_and_summarise(root)) == {CANNOT_OPEN: 2}


def test_identical_files_are_deduplicated(tmp_path: Path) -> None:
    files = photos_in("*")
    albums = {f"{album}/{n}.png": content for album in ("Garden", "Prints") for n, content in enumerate(files.values())}
    assert count_classes(write(tmp_path / "albums", files | albums)) == CLASS_COUNTS
    assert count_classes(write(tmp_path / "best", files | {"best/1.png": files["lotus/IMG_0.png"]})) == CLASS_COUNTS
    twice = {name.replace("lotus", "lotus copy"): content for name, content in files.items()}
    assert count_classes(write(tmp_path / "twice", files | twice)) == CLASS_COUNTS
    copies = {"rose/misfiled.png": files["lotus/IMG_0.png"], "rose/IMG_1 (1).png": files["rose/IMG_1.png"]}
    counts = skip_counts(prepare_and_summarise(write(tmp_path / "some", files | copies)))
    assert counts == {"identical pictures in different classes": 2, "copies of other pictures": 1}
    split = photos_in("train/*, test/*")
    source = open_source(write(tmp_path / "split", split | {"train/rose/9.png": split["test/rose/IMG_0.png"]}))
    assert {item.name for item in source.items} == {*split}
    assert "in both" in source.diagnostics.lines()[0]


def test_reencoded_duplicate_is_removed_from_test_set(tmp_path: Path) -> None:
    seeds = [f"{name}/{number}" for name in CLASS_COUNTS for number in range(20)]
    files = {f"{seed}.png": photo(seed, 48) for seed in seeds}
    files |= {f"{seed}.jpg": photo(seed, 40, "JPEG") for seed in seeds[::2]}
    source = open_source(write(tmp_path / "in", files | {"rose/misfiled.jpg": photo("lotus/1", 40, "JPEG")}))
    planned = plan(source, DEFAULTS)
    out = tmp_path / "out"
    dataset = load_dataset(prepare(planned, out, "test"), str(out))
    trained = {source.items[n].name for part, batch in planned.batches if part == "train" for n in batch}
    trained_stems = {name[:-4] for name in trained}
    assert {*dataset.test_names} == {item.name for item in source.items if item.name[:-4] not in trained_stems}
    assert [[*CLASS_COUNTS][label] for label in dataset.test_labels] == [
        name.split("/")[0] for name in dataset.test_names
    ]
    assert skip_counts(load_file_summary(out))
    assert not [*damaged_chunks(out)]
    assert source.diagnostics.counts()["pictures that look the same and have different classes"] == 1


@pytest.mark.parametrize("frames", [1, 20])
def test_webcam_frames_in_both_splits_are_reported(tmp_path: Path, frames: int) -> None:
    files = {}
    rng = np.random.default_rng(1)
    for name, number in ((name, number) for name in CLASS_COUNTS for number in range(40)):
        scene = np.array(Image.open(io.BytesIO(photo(f"{name}{number // frames}", 48))))
        Image.fromarray(scene ^ rng.integers(0, 4, scene.shape, np.uint8)).save(stream := io.BytesIO(), "PNG")
        files[f"{name}/{number:02}.png"] = stream.getvalue()
    source = open_source(write(tmp_path / "in", files))
    prepare(plan(source, DEFAULTS), tmp_path / "out", "test")
    assert (VIDEO_FRAMES_WARNING in source.diagnostics.counts()) == (frames > 1)


def test_multi_page_files_are_reported(tmp_path: Path) -> None:
    first, second = (Image.open(io.BytesIO(photo(seed))) for seed in "ab")
    first.save(stream := io.BytesIO(), "TIFF", save_all=True, append_images=[second])
    files = photos_in("*") | {"rose/scan.tif": stream.getvalue(), "rose/one.tif": photo("c", kind="TIFF")}
    (line,) = open_source(write(tmp_path, files)).diagnostics.lines()
    assert "several pages" in line
    assert line.endswith("1 (rose/scan.tif)")


def test_a_few_drawings_among_photos_are_not_copies_of_each_other(tmp_path: Path) -> None:
    files = {f"photo/{number}.png": photo(f"{number}", 48) for number in range(12)}
    for number in range(PER_CLASS):
        drawing = Image.new("L", (48, 48), 255)
        drawing.paste(0, (8, 6 + 6 * number, 40, 7 + 6 * number))
        drawing.save(stream := io.BytesIO(), "PNG")
        files[f"drawing/{number}.png"] = stream.getvalue()
    assert not skip_counts(prepare_and_summarise(write(tmp_path / "in", files)))


@pytest.mark.parametrize("seed", range(12))
def test_file_summary_counts_every_file_once(tmp_path: Path, seed: int) -> None:
    """Uses random collections, stored as folders or archives and labelled by folders or tables."""
    rng = random.Random(seed)
    files = photos_in("*", 12) | dict(rng.sample([*MIXED_FILES.items()], 8))
    for number in range(10):
        folder = rng.choice(["", "lotus/", "rose/more/", "Trash/", "2024/", ".cache/", "phone/rose/"])
        files[f"{folder}{number}{rng.choice(['.jpg', '', '.bak'])}"] = rng.choice([photo(f"{number % 6}"), b""])
    if seed % 2:
        rows = (
            f"{name},{rng.choice([*CLASS_COUNTS, *CLASS_COUNTS, ''])}\n"
            for name in [*files, *rng.sample([*files], 5)][3:]
        )
        files["metadata.csv"] = f"file_name,label\n{''.join(rows)}".encode()
    write(tmp_path, {"in.zip": zipped(files)})
    summary = prepare_and_summarise(
        [write(tmp_path / "in", files), tmp_path / "in.zip", tarred(tmp_path / "t", "w", files)][seed % 3]
    )
    assert skip_counts(summary)
    assert summary.found == len(files)
