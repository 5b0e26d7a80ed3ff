"""Property test of differential privacy: an arbitrary extra sample affects the output only through noised queries.

Each seed makes two releases, without and with an extra sample or group (all rows of one patient). In the second
release, every noised query returns the answer recorded in the first. The outputs must then be identical, and each
query's exact value may differ by at most its declared sensitivity.

Every format and container is also opened without and with the extra sample, which is much faster than a release. All
other samples must be read alike.

`Own` describes one member's local data. `begin_with` starts a swarm from the first member's data, and `in_form`
converts a joining member's data to that swarm's input format.
"""

import random
import shutil
from collections import Counter
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from gossip.builtin.privacy import synthesis
from gossip.builtin.privacy.gaussian import Budget, Mechanism
from gossip.builtin.spec.members_data import Own, begin_with, in_form
from gossip.builtin.spec.private_data import read_guarantee
from gossip.data.sources.from_frame import from_frame
from gossip.data.sources.opening import open_source
from gossip.data.sources.schema import ReadOptions
from gossip.data.sources.source import Source
from tests.builtin.backbones.tiny_backbone import write_photos
from tests.builtin.privacy import formats
from tests.data.csv_tables import schema_options

TABLE_SCHEMA = """classes = ["ill", "well", "rabies"]
[columns]
patient = { role = "ignore" }
mass = { type = "number", unit = "kg", marks = true, missing = ["-999"] }
cost = { type = "number", decimal = "," }
town = { type = "category" }
seen = { type = "date", order = "day/month" }
"bp 1" = { type = "number" }
"bp 2" = { type = "number" }
label = { role = "label" }
"""
UNUSUAL_CELLS = [
    b"", b"NA", b"-999", b"1e308", b"-1e308", b"1e-320", b"inf", b'"50,5"', b"4.300", b"<3 lb", b"Z\xfcrich", b'"Bern',
    b'Bern"', b"01/24/2026", b"0001-01-01", b"9999-12-31 23:59", b"[1 2 3]", b"a;b;c", b"a,b", b"\0", b"\xff\xfe", b"{",
    b"label", b"Rabies", b"ILL.", b"test", b"excluded", b"9" * 400, b"x" * 140_000, b"\xe2\x80\xa8", b"\x0b",
]  # fmt: skip
UNUSUAL_FOLDERS = [
    "",
    "train",
    "test",
    "train/red",
    "test/red",
    "train/Blue",
    "train/Red/x",
    "train/all",
    "Trash/green",
]


class QueryReplayer:
    """Records the noised queries of a first release, then replays their answers during a second release."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self._monkeypatch = monkeypatch
        self._queries: list[tuple[Any, Any, float]] = []
        self._encodings: list[Counter[bytes]] = []
        self._is_replaying = False
        original_noised = Mechanism.noised
        original_frequent_counts = Mechanism.frequent_counts
        original_training_samples = synthesis._training_samples

        def fixed_noise(mechanism: Mechanism, values: Any, sensitivity: float = 1.0, share: float = 1.0) -> np.ndarray:
            answer = original_noised(mechanism, values, sensitivity, share)
            exact = np.array(values, float)
            first_exact, answer = self._record_or_replay(exact, answer, mechanism.deviation(sensitivity, share))
            assert np.linalg.norm(exact - first_exact) <= sensitivity * (1 + 1e-6)
            return answer.copy()

        def fixed_category_counts(mechanism: Mechanism, counts: Counter[str], delta: float) -> dict[str, float]:
            with monkeypatch.context() as patch:
                patch.setattr(Mechanism, "noised", original_noised)
                first_exact, answer = self._record_or_replay(
                    counts, original_frequent_counts(mechanism, counts, delta), mechanism.threshold(delta)
                )
            assert l1_distance(counts, first_exact) <= 1
            return answer

        def recorded_samples(*arguments: Any) -> Any:
            features, labels = original_training_samples(*arguments)
            self._encodings.append(Counter(row.tobytes() for row in np.column_stack([features, labels])))
            return features, labels

        monkeypatch.setattr(Mechanism, "noised", fixed_noise)
        monkeypatch.setattr(Mechanism, "frequent_counts", fixed_category_counts)
        monkeypatch.setattr(synthesis, "_training_samples", recorded_samples)
        monkeypatch.setattr("gossip.builtin.privacy.rows.PRETRAINING_STEPS", 5)

    def _record_or_replay(self, exact: Any, answer: Any, noise_scale: float) -> tuple[Any, Any]:
        """Return this query's exact and noised answers from the first release, recording them during that release."""
        if not self._is_replaying:
            self._queries.append((exact, answer, noise_scale))
            return exact, answer
        exact, answer, first_scale = self._queries.pop(0)
        assert noise_scale == first_scale
        return exact, answer

    def check(self, baseline: Path, with_extra: Path, read_options: ReadOptions, *, joins: bool) -> None:
        """Assert that both data sets give equal outputs, and that at most one encoded sample differs."""
        swarm = begin_with(Own(data=baseline, read_options=read_options)) if joins else None
        outputs = []
        for path in (baseline, with_extra):
            self._monkeypatch.setenv("XDG_STATE_HOME", str(Path(f"{path}.state").resolve()))
            member_data = Own(data=path, budget=Budget(8), read_options=read_options)
            experiment = swarm or begin_with(member_data)
            folder = in_form(member_data, swarm.recipe).folder if swarm else Path(experiment.node.data_dir)
            # The manifest has a hash of all synthetic samples, which are all that the node reads.
            manifest = (folder / "manifest.json").read_bytes()
            outputs.append((experiment.canonical(), manifest, read_guarantee(experiment.recipe, folder).for_model()))
            shutil.rmtree(folder)
            self._is_replaying = True
        assert not self._queries
        assert l1_distance(*self._encodings) <= 1
        assert outputs[0] == outputs[1]


def l1_distance(first: Counter[Any], second: Counter[Any]) -> int:
    return (first - second).total() + (second - first).total()


def ordinary_row(rng: random.Random, patient: int) -> list[bytes]:
    cells = [
        patient,
        f"{rng.uniform(50, 99):.1f} kg",
        f"{rng.uniform(1, 9):.3f}",
        rng.choice(["Zürich", "Bern"]),
        f"{rng.randint(1, 12)}/{rng.randint(1, 12)}/2026",
        f"{rng.randint(100, 150)}/{rng.randint(60, 90)}",
        rng.choice(["ill", "well"]),
        rng.choice(["train", "train", "test"]),
    ]
    return [str(cell).encode() for cell in cells]


def unusual_row(rng: random.Random, patient: int) -> bytes:
    """Return a CSV row with up to three malformed cells. One row in five is also truncated to three cells."""
    cells = ordinary_row(rng, patient)
    for column in rng.sample(range(1, len(cells)), rng.randint(0, 3)):
        cells[column] = rng.choice([*UNUSUAL_CELLS, b"".join(rng.randbytes(8).splitlines())])
    return b",".join(cells[: rng.choice([3, 8, 8, 8, 8])])


def seeds(fast: int, checked: int, total: int) -> list[Any]:
    """Return `total` seeds: the first `fast` for make test, those up to `checked` for make check, others for soak."""
    marks = [()] * fast + [pytest.mark.slow] * (checked - fast) + [pytest.mark.soak] * (total - checked)
    return [pytest.param(seed, marks=mark) for seed, mark in enumerate(marks)]


@pytest.mark.parametrize("seed", seeds(4, 30, 100))
def test_extra_row_or_group_changes_only_noised_statistics(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    rng = random.Random(seed)
    has_groups = seed % 3 == 0
    read_options = schema_options(TABLE_SCHEMA + rng.choice(["", 'split = { role = "split" }']))
    lines = [b"patient,mass,cost,town,seen,bp,label,split", *(b",".join(ordinary_row(rng, n // 2)) for n in range(200))]
    Path("without.csv").write_bytes(b"\n".join(lines))
    for _ in range(30 if has_groups else 1):
        lines.insert(rng.choice([1, 100, len(lines)]), unusual_row(rng, 1000 + seed))
    Path("with.csv").write_bytes(b"\n".join(lines))
    read_options = replace(read_options, group="patient" if has_groups else "")
    QueryReplayer(monkeypatch).check(Path("without.csv"), Path("with.csv"), read_options, joins=seed % 2 == 1)


def samples_as_read(source: Source) -> Counter[Any]:
    """Return all that a release uses of each sample."""
    cells = source.cells() if source.cells else {}
    features = [cells[title] for title, field in source.fields.items() if field.role == "feature"]
    return Counter(
        (*item[1:], *([column[index] for column in features] or [source.reader.content(index)]))
        for index, item in enumerate(source.items)
    )


@pytest.mark.parametrize("layout", formats.TABLE_LAYOUTS)
@pytest.mark.parametrize("seed", seeds(1, 4, 60))
def test_extra_group_changes_no_other_row_in_any_format(layout: str, seed: int) -> None:
    paths, schema = formats.write_neighbouring_tables(
        layout, random.Random(seed), rows=12, extra_rows=1 + seed % 2 * 14
    )
    options = replace(schema_options(schema), group="patient", is_private=True)
    without, with_extra = (samples_as_read(open_source(path, options=options)) for path in paths)
    assert without.total() == 12
    assert all(all(features) for _, _, _, *features in without), "every column must be read"
    assert without == Counter({row: count for row, count in with_extra.items() if row[2] != formats.EXTRA_PATIENT})


@pytest.mark.parametrize("kind", ["DataFrame", "dicts", "dict of columns"])
@pytest.mark.parametrize("seed", seeds(1, 4, 60))
def test_extra_group_changes_no_other_row_in_memory(kind: str, seed: int) -> None:
    rng = random.Random(seed)
    records = [formats.ordinary_record(rng, patient) for patient in range(12)]
    extra = [formats.unusual_record(rng) for _ in range(1 + seed % 2 * 14)]
    convert = {
        "DataFrame": lambda rows: pytest.importorskip("pandas").DataFrame(rows, columns=[*records[0]]),
        "dicts": list,
        "dict of columns": lambda rows: {key: [row.get(key) for row in rows] for key in records[0]},
    }[kind]
    options = replace(schema_options(formats.SCHEMA), group="patient", is_private=True)
    without, with_extra = (
        samples_as_read(from_frame(convert(rows), None, options)[0]) for rows in (records, extra + records)
    )
    assert without.total() == 12
    assert without == Counter({row: count for row, count in with_extra.items() if row[2] != formats.EXTRA_PATIENT})


@pytest.mark.parametrize("layout", formats.PHOTO_LAYOUTS)
@pytest.mark.parametrize("seed", seeds(2, 6, 60))
def test_extra_photo_changes_no_other_photo_in_any_container(layout: str, seed: int) -> None:
    paths, schema = formats.write_neighbouring_photos(layout, random.Random(seed))
    options = replace(schema_options(schema), is_private=True)
    without, with_extra = (samples_as_read(open_source(path, options=options)) for path in paths)
    assert without.total() == 8
    assert l1_distance(without, with_extra) <= 1


@pytest.mark.parametrize(
    "layout",
    [
        pytest.param(layout, marks=pytest.mark.slow if layout in ("jsonl", "xlsx", "parquet") else pytest.mark.soak)
        for layout in formats.TABLE_LAYOUTS
    ],
)
def test_extra_row_changes_only_noised_statistics_in_any_format(layout: str, monkeypatch: pytest.MonkeyPatch) -> None:
    paths, schema = formats.write_neighbouring_tables(layout, random.Random(layout), rows=200, extra_rows=1)
    QueryReplayer(monkeypatch).check(*paths, schema_options(schema), joins=False)


@pytest.mark.parametrize("seed", seeds(2, 16, 40))
def test_extra_photo_changes_only_noised_statistics(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    rng = random.Random(seed)
    write_photos(Path("without/train"), ("red", "green"), 8)
    write_photos(Path("without/test"), ("green",), 3, seed=1)
    shutil.copytree("without/train/red", "without/test/red")
    duplicate_photo = rng.choice(sorted(shutil.copytree("without", Path("with")).rglob("*.jpg"))).read_bytes()
    new_photo = next(write_photos(Path("new"), ("blue",), 1, seed=seed).rglob("*.jpg")).read_bytes()
    extra = Path("with", rng.choice(UNUSUAL_FOLDERS), rng.choice(["a.jpg", "0-0_mask.png", "red.1.jpg"]))
    extra.parent.mkdir(parents=True, exist_ok=True)
    extra.write_bytes(
        rng.choice([duplicate_photo, duplicate_photo, new_photo, new_photo, new_photo[:300], b"", rng.randbytes(99)])
    )
    read_options = schema_options(f'classes = ["red", "green", "blue"]\nphotos.split = {rng.choice(["true", "false"])}')
    QueryReplayer(monkeypatch).check(Path("without"), Path("with"), read_options, joins=seed % 2 == 1)
