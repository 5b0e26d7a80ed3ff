"""Tests that a sweep's folder keeps every ended trial across crashes, and never mixes two sweeps.

A point is one combination of hyperparameter values, and a trial trains one point with one random seed.
"""

import json
from pathlib import Path

import pytest

from gossip.apps.sweep.folder import open_folder, read_folder
from gossip.apps.sweep.ranking import progress_from_record
from gossip.apps.sweep.trials import BaseConfig, Trial, list_trials
from gossip.errors import SpecError

TEXT = '[data]\nrecipe = "glyphs"\n[model]\npreset = "mlp"  # small\n'
POINTS = [{"train.batch": 16}, {"train.batch": 32}]
# One line of trials.jsonl. "end" is the trial's final state, and "looks" holds its accuracy at each evaluation.
RECORD = {"trial": 1, "point": POINTS[0], "seed": 1, "end": "finished", "why": "", "accuracy": 0.9, "loss": 0.3,
          "samples": 10, "seconds": 1.0, "looks": [0.5, 0.9]}  # fmt: skip


def base(tmp_path: Path, text: str = TEXT, samples: int = 0) -> BaseConfig:
    return BaseConfig(text, tmp_path / "small.toml", {"data.sample": "10%"}, samples)


def test_reopening_keeps_records_and_skips_a_truncated_line(tmp_path: Path) -> None:
    """A trial whose record was cut short by a crash is repeated, and the next record starts on a new line."""
    folder = open_folder(tmp_path / "s", base(tmp_path))
    folder.add_points(POINTS)
    folder.add(progress_from_record(RECORD))
    folder.close()
    assert json.loads((tmp_path / "s" / "trials.jsonl").read_text()) == RECORD
    with (tmp_path / "s" / "trials.jsonl").open("a") as file:
        file.write('{"trial": 2, "point": {"train.ba')
    reopened = open_folder(tmp_path / "s", base(tmp_path))
    assert list(reopened.records) == [Trial(1, POINTS[0], 1).key]
    reopened.add(progress_from_record(RECORD | {"trial": 2, "point": POINTS[1]}))
    reopened.close()
    assert len(read_folder(tmp_path / "s").records) == 2


def test_extending_a_sweep_keeps_row_numbers(tmp_path: Path) -> None:
    """Users refer to trials by row number, so adding points must not renumber the existing rows."""
    folder = open_folder(tmp_path / "s", base(tmp_path))
    assert folder.add_points(POINTS) == [(1, POINTS[0]), (2, POINTS[1])]
    folder.close()
    reopened = open_folder(tmp_path / "s", base(tmp_path))
    assert reopened.add_points([{"train.batch": 8}, POINTS[1]]) == [(2, POINTS[1]), (3, {"train.batch": 8})]
    reopened.close()
    assert read_folder(tmp_path / "s").base.text == TEXT


@pytest.mark.parametrize(("text", "samples"), [(TEXT.replace("mlp", "lenet"), 0), (TEXT, 5000)])
def test_another_sweep_is_refused(tmp_path: Path, text: str, samples: int) -> None:
    """Trials of different experiments are not comparable, so they must not share a table."""
    folder = open_folder(tmp_path / "s", base(tmp_path))
    folder.add_points(POINTS)
    folder.close()
    with pytest.raises(SpecError, match="another experiment, --sample or --samples; choose another --folder"):
        open_folder(tmp_path / "s", base(tmp_path, text, samples))
    open_folder(tmp_path / "s", base(tmp_path, "# a new comment\n" + TEXT)).close()


def test_changed_recipe_counts_as_a_different_sweep(tmp_path: Path) -> None:
    """The experiment file is unchanged, but the data set description ("recipe") that it refers to has changed."""
    recipe = tmp_path / "own.toml"
    glyphs = (Path(__file__).parents[3] / "datasets" / "glyphs.toml").read_text()
    recipe.write_text(glyphs)
    text = TEXT.replace('"glyphs"', '"own.toml"')
    folder = open_folder(tmp_path / "s", base(tmp_path, text))
    folder.add_points(POINTS)
    folder.close()
    recipe.write_text(glyphs.replace("seed = 1", "seed = 2"))
    with pytest.raises(SpecError, match="another experiment"):
        open_folder(tmp_path / "s", base(tmp_path, text))


def test_open_folder_is_exclusive(tmp_path: Path) -> None:
    folder = open_folder(tmp_path / "s", base(tmp_path))
    with pytest.raises(SpecError, match="another sweep is running in this folder"):
        open_folder(tmp_path / "s", base(tmp_path))
    folder.close()
    open_folder(tmp_path / "s", base(tmp_path)).close()


@pytest.mark.parametrize("content", [None, "", "[]", '{"rows": 5}', "{"])
def test_read_folder_rejects_missing_or_damaged_file(tmp_path: Path, content: str | None) -> None:
    if content is not None:
        (tmp_path / "sweep.json").write_text(content)
    with pytest.raises(SpecError, match=r"no sweep there|cannot be read"):
        read_folder(tmp_path)


def test_list_trials_orders_by_seed_then_row() -> None:
    """Trials are ordered seed by seed, so that every hyperparameter combination gets a first result early."""
    # Seeds wrap around at 2**32.
    trials = list_trials(list(enumerate(POINTS, 1)), first_seed=2**32 - 1, seeds=2)
    assert [(trial.number, trial.seed) for trial in trials] == [(1, 2**32 - 1), (2, 2**32 - 1), (1, 0), (2, 0)]


def test_resumed_legacy_sweep_keeps_scaling_flag_unset(tmp_path: Path) -> None:
    """A sweep saved by an earlier version, without the `adds_scaling` flag, must not get the flag when it resumes.

    The flag makes `gossip sweep promote` add train.scaling to its output, so setting it would change that output.
    """
    folder = open_folder(tmp_path / "s", base(tmp_path))
    folder.add_points(POINTS)
    folder.close()
    assert read_folder(tmp_path / "s").adds_scaling
    saved = json.loads((tmp_path / "s" / "sweep.json").read_text())
    (tmp_path / "s" / "sweep.json").write_text(json.dumps({key: saved[key] for key in ("identity", "base", "rows")}))
    reopened = open_folder(tmp_path / "s", base(tmp_path))
    reopened.add_points([{"train.batch": 8}])
    reopened.close()
    assert not read_folder(tmp_path / "s").adds_scaling
