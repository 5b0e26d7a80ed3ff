"""Tests that data for other tasks are refused with advice, and that classification data of a similar look are read."""

import io
import json
from collections.abc import Callable, Sequence
from itertools import combinations
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from csv_tables import working_folder, write_columns  # noqa: F401
from PIL import Image
from written_files import write

from gossip.data.sources.arrays import from_arrays
from gossip.data.sources.listed_photos import from_photo_list
from gossip.data.sources.opening import open_source
from gossip.data.sources.quantities import judge_numbers
from gossip.errors import DataError

Draw = Callable[[np.random.RandomState], np.ndarray]
COUNT = 12
TAGS = ("beach", "sea", "dog", "sun")
TAG_SETS = [tags for size in (1, 2, 3) for tags in combinations(TAGS, size)] * 6


def long_tailed(random: np.random.RandomState, classes: int, rows: int) -> np.ndarray:
    weights = 1 / np.arange(1, classes + 1)
    return random.choice(classes, rows, p=weights / weights.sum())


CLASS_IDS: dict[str, Draw] = {
    "wine quality": lambda random: random.normal(6, 1, 500).round(),
    "100 IDs": lambda random: random.randint(0, 100, 500),
    "1,000 IDs": lambda random: random.randint(1, 1001, 3000),
    "from 101": lambda random: random.randint(101, 151, 600),
    "long-tailed": lambda random: long_tailed(random, 1000, 3000),
    "long-tailed, shuffled": lambda random: random.permutation(1000)[long_tailed(random, 1000, 3000)],
    "product codes": lambda random: random.choice(99_999, 40)[random.randint(0, 40, 600)],
}
QUANTITIES: dict[str, Draw] = {
    "adults' ages": lambda random: random.randint(18, 80, 400),
    "marks": lambda random: random.normal(50, 18, 600).clip(0, 100).round(),
    "mostly zero": lambda random: random.gamma(1, 900, 1000).round() * (random.rand(1000) < 0.3),
    "round prices": lambda random: random.lognormal(12, 0.4, 3000).round(-4) + (random.rand(3000) < 0.1),
}
QUANTITIES_LIKE_IDS: dict[str, Draw] = {
    "all ages": lambda random: random.randint(0, 90, 600),
    "counts": lambda random: random.geometric(0.08, 1000) - 1,
}


@pytest.mark.parametrize("kind", CLASS_IDS)
def test_class_ids_are_no_quantity_whatever_the_features(kind: str) -> None:
    random = np.random.RandomState(1)
    labels = CLASS_IDS[kind](random).astype(float)
    numbers, indices = np.unique(labels, return_inverse=True)
    noise = random.normal(size=(len(labels), 10))
    centres = random.normal(size=(len(numbers), 10))
    family_centres = random.normal(size=(8, 10))[8 * indices // len(numbers)]  # IDs that are sorted by a taxonomy
    assert judge_numbers(labels, centres[indices] + noise) == "classes"
    for features in (None, noise, centres[indices] + family_centres + noise):
        assert judge_numbers(labels, features) in ("classes", "unclear")


@pytest.mark.parametrize("kind", QUANTITIES | QUANTITIES_LIKE_IDS)
def test_quantity_is_recognised_by_one_weakly_related_feature(kind: str) -> None:
    random = np.random.RandomState(1)
    labels = (QUANTITIES | QUANTITIES_LIKE_IDS)[kind](random)
    features = random.normal(size=(len(labels), 10))
    features[:, 0] += labels / labels.std()
    with pytest.raises(DataError, match=r"quantity.*gossip\.arrays.*regression\.py"):
        from_arrays([(features, labels, None)], "rows")
    assert from_arrays([(features, labels, None)], "rows", are_classes_known=True).items


@pytest.mark.parametrize("kind", QUANTITIES)
def test_quantity_is_refused_as_the_label_of_pictures(kind: str) -> None:
    labels = QUANTITIES[kind](np.random.RandomState(1))
    with pytest.raises(DataError, match="quantity"):
        from_arrays([(np.zeros((len(labels), 2, 2), np.uint8), labels, None)], "images")
    with pytest.raises(DataError, match="quantity"):
        from_photo_list([b""] * len(labels), labels, "images")


@pytest.mark.parametrize("title", ["target", "label", "y", "class"])
def test_quantity_is_refused_under_any_title(title: str) -> None:
    bmi = np.random.RandomState(1).uniform(18, 42, 440)
    with pytest.raises(DataError, match=f"{title} has .* quantity"):
        open_source(write_columns(bmi=bmi.round(1).tolist(), **{title: (10 * bmi - 140).round().tolist()}), title)


def test_frequent_numbers_that_the_user_calls_classes_get_a_warning() -> None:
    ages = np.random.RandomState(1).randint(18, 50, 400).tolist()
    source = open_source(write_columns(x=ages, age_class=ages), "age_class")
    assert "look like a quantity" in " ".join(source.diagnostics.lines())


@pytest.mark.parametrize(
    ("columns", "message"),
    [
        ({"label": ["|".join(tags) for tags in TAG_SETS]}, "lists of tags"),
        ({"label": [" ".join(tags) for tags in TAG_SETS]}, "lists of tags"),
        ({"label": [list(tags) for tags in TAG_SETS]}, "lists of tags"),
        ({f"tag_{tag}": [int(tag in tags) for tags in TAG_SETS] for tag in TAGS}, "several label columns"),
        ({tag: [int(tag == tags[0]) for tags in TAG_SETS] for tag in TAGS}, "one-hot"),
        ({"town": TAGS * 21, "price": range(84)}, "such as price .regression."),
        ({"day": np.datetime64("2020-01-01") + np.arange(84), "sold": range(84)}, "time series"),
        ({"file": [f"{n}.wav" for n in range(84)], "label": TAGS * 21}, "audio"),
    ],
)
def test_table_for_another_task_is_refused(columns: dict[str, Sequence[object]], message: str) -> None:
    rows = zip([0.5, 1.5, 2.5] * 28, *columns.values(), strict=True)
    lines = [",".join(["x", *columns]), *(",".join(f'"{cell}"' for cell in row) for row in rows)]
    with pytest.raises(DataError, match=message):
        open_source(write(Path(), {"t.csv": "\n".join(lines).encode()}) / "t.csv")


@pytest.mark.parametrize(
    "classes",
    [
        "north/east/south/west/north east/north west/south east/south west",
        "agree/disagree/neutral/strongly agree/strongly disagree",
        "1/1,5/2/2,5/3/3,5/4/4,5/5",
        "tench, Tinca tinca/goldfish, Carassius auratus/hen/cock",
        "[1, 0, 0]/[0, 1, 0]/[0, 0, 1]",
    ],
)
def test_classes_of_several_words_are_no_tag_lists(classes: str) -> None:
    labels = classes.split("/") * 6
    assert set(open_source(write_columns(x=[n / 2 for n in range(len(labels))], label=labels)).classes) == set(labels)


def files(template: str, content: str = "") -> dict[str, bytes]:
    """Return numbered files. By default, all differ."""
    return {template.format(n): (content or template.format(n)).encode() for n in range(COUNT)}


def table(header: str, *rows: str) -> dict[str, bytes]:
    lines = [row.format(n, n=n % 2) for n in range(COUNT) for row in rows]
    return {"a.csv": "\n".join([header, *lines]).encode()}


def coco(boxes_per_picture: int) -> dict[str, bytes]:
    boxes = [{"image_id": n, "category_id": n % 2, "bbox": [1, 2, 3, 4]} for n in range(COUNT)]
    document = {
        "images": [{"id": n, "file_name": f"{n}.jpg"} for n in range(COUNT)],
        "annotations": boxes * boxes_per_picture,
        "categories": [{"id": 0, "name": "cat"}, {"id": 1, "name": "dog"}],
    }
    return {"a.json": json.dumps(document).encode()}


IMAGES = files("images/{}.jpg")
YOLO_BOX = "0 0.5 0.5 0.2 0.1\n"
LAYOUTS = {
    "masks": (IMAGES | files("masks/{}.png"), "segmentation"),
    "masks in splits": (files("train/img/{}.jpg") | files("train/labels/{}.png"), "segmentation"),
    "masks with a prefix": (files("Skin_Input/{}.jpg") | files("Skin_GroundTruth/{}_seg.png"), "segmentation"),
    "masks beside": (files("{}.jpg") | files("{}_mask.png"), "segmentation"),
    "listed masks": (
        files("i/{}.jpg") | files("m/{}.png") | table("image,mask", "i/{0}.jpg,m/{0}.png"),
        "segmentation",
    ),
    "YOLO": (IMAGES | files("labels/{}.txt", YOLO_BOX), "object detection"),
    "VOC": (IMAGES | files("Annotations/{}.xml", "<object><bndbox>"), "object detection"),
    "COCO": (IMAGES | coco(2), "object detection"),
    "box table": (IMAGES | table("file,class,xmin", "{0}.jpg,c{n},1", "{0}.jpg,c{n},5"), "object detection"),
    "pairs": (files("input/{}.png") | files("target/{}.png"), "image-to-image"),
    "caption files": (IMAGES | files("images/{}.txt", "a dog runs on the beach") | {"images/0.txt": b""}, "captions"),
    "caption table": (IMAGES | table("file,label", "{0}.jpg,dog number {0} runs on grass"), "captions"),
    "label columns": (IMAGES | table("file,dog,sea", "{0}.jpg,1,{n}"), "multi-label"),
    "scores": (IMAGES | table("file,label", "{0}.jpg,{0}.5"), "a quantity"),
    "audio": (files("dog/{}.wav") | files("cat/{}.wav"), "audio"),
    "video": (files("run/{}.mp4") | files("walk/{}.mp4"), "video"),
    "texts": (files("good/{}.txt") | files("bad/{}.txt"), "free text"),
    "recordings": (files("run/{}.csv") | files("walk/{}.csv"), "time series"),
}


@pytest.mark.parametrize("layout", LAYOUTS)
def test_folder_for_another_task_is_refused_with_what_would_work(layout: str) -> None:
    content, task = LAYOUTS[layout]
    with pytest.raises(DataError, match=rf"looks like {task}.*your own training loop.*To classify"):
        open_source(write(Path("data"), content))


@pytest.mark.parametrize("classes", [("mask", "no_mask"), ("clean", "noisy"), ("map", "photo"), ("class_0", "class_1")])
def test_classes_with_the_same_file_names_are_no_pairs(classes: tuple[str, str]) -> None:
    assert (
        open_source(write(Path("data"), files(classes[0] + "/{}.png") | files(classes[1] + "/{}.png"))).classes
        == classes
    )


def test_pictures_of_the_same_scenes_are_pairs_unless_the_user_calls_them_classes() -> None:
    random = np.random.RandomState(1)
    scenes = random.randint(0, 200, (COUNT, 16, 16))
    for folder, pictures in {"clean": scenes, "noisy": scenes + random.randint(0, 50, scenes.shape)}.items():
        for number, pixels in enumerate(pictures):
            Image.fromarray(pixels.astype(np.uint8)).save(content := io.BytesIO(), "PNG")
            write(Path("data"), {f"{folder}/{number}.png": content.getvalue()})
    with pytest.raises(DataError, match=r"image-to-image.*--label folder:1"):
        open_source(Path("data"))
    assert open_source(Path("data"), "folder:1").classes == ("clean", "noisy")


def test_pictures_with_classes_and_boxes_are_read_with_a_warning() -> None:
    in_folders = files("cat/{}.jpg") | files("dog/{}.jpg") | files("dog/{}.txt", YOLO_BOX)
    paths = [write(Path("a"), in_folders), write(Path("b"), IMAGES | coco(1)), write(Path("c"), IMAGES | coco(2))]
    for source in map(open_source, [*paths[:2], paths[2] / "a.json"]):
        assert source.classes == ("cat", "dog")
        assert "boxes are not used" in source.diagnostics.lines()[0]


@pytest.mark.parametrize(
    ("samples", "labels", "task"),
    [
        (np.zeros((4, 8, 8)), np.zeros((4, 8, 8)), "segmentation"),
        (np.zeros((4, 8, 8)), np.zeros((4, 8, 8, 3)), "image-to-image"),
        (np.zeros((4, 8, 8)), np.ones((4, 3)), "multi-label"),
        (np.zeros((2, 8, 8)), [["a"], ["a", "b"]], "multi-label"),
        (np.zeros((4, 8, 8)), np.full((4, 2), 2.5), "a quantity"),
        (np.zeros((2, 5, 8, 8, 3)), [0, 1], "video"),
        (np.full((2, 50, 3), -2.5), [0, 1], "time series"),
    ],
)
def test_arrays_for_another_task_are_refused(samples: np.ndarray, labels: Any, task: str) -> None:
    with pytest.raises(DataError, match=f"looks like {task}"):
        from_arrays([(samples, labels, None)], "arrays")
