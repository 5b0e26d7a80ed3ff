"""Tests parsing a sweep's search space, its error messages, and grid and random search."""

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossip.apps.sweep.space import (
    POINTS_MAX,
    UNSWEEPABLE_KEYS,
    Range,
    draw,
    grid,
    known_keys,
    parse_grid_arguments,
    read_table,
)
from gossip.errors import SpecError


@pytest.mark.parametrize(
    ("argument", "values"),
    [
        ("train.learning_rate=0.03,0.1, .3,1e-3", [0.03, 0.1, 0.3, 1e-3]),
        ("train.batch=32,64,auto", [32, 64, "auto"]),
        ("data.sample=5%,10%,2000", ["5%", "10%", 2000]),
        ("model.preset=mlp,lenet", ["mlp", "lenet"]),
        (
            'model.layers=["dense 10"],["dense 64", "relu", "dense 10"]',
            [["dense 10"], ["dense 64", "relu", "dense 10"]],
        ),
        ("train.batch=32", [32]),
    ],
)
def test_grid_argument_values_are_parsed(argument: str, values: list[object]) -> None:
    assert list(parse_grid_arguments([argument]).values()) == [values]


def test_grid_table_is_parsed() -> None:
    """TOML turns dotted keys into nested tables."""
    table = {"train": {"learning_rate": "1e-3..1", "batch": [32, "auto"]}, "data": {"sample": ["5%"]}}
    assert read_table(table, "s.toml") == {
        "train.learning_rate": Range(1e-3, 1.0, False),
        "train.batch": [32, "auto"],
        "data.sample": ["5%"],
    }


@pytest.mark.parametrize(
    ("argument", "message"),
    [
        ("train.learning_rat=1", "did you mean train.learning_rate?"),
        ("learning_rate=1", "did you mean train.learning_rate?"),
        ("trian.batch=1", "did you mean train.batch?"),
        ("zzz.qqq=1", "known keys: data.sample"),
        ("exchange.blocks=0.1,0.2", "one node alone"),
        ("node.listen=a,b", "one node alone"),
        ("exchange.zzzzzz=0.1", "unknown key"),
        ("data.recipe=mnist,glyphs", "same validation samples"),
        ("data.shards=2,4", "changes nothing"),
        ("seed=1,2", "give --seeds N"),
        ("train.batch", "expected KEY=VALUES"),
        ("train.batch=", "expected KEY=VALUES"),
        ("train.batch=32,,64", "commas between"),
        ("train.batch=0..9", "begins above 0"),
        ("train.batch=9..3", "ends higher"),
        ("train.batch=1-2..9", "expected two numbers"),
    ],
)
def test_invalid_grid_argument_gives_a_helpful_error(argument: str, message: str) -> None:
    with pytest.raises(SpecError) as error:
        parse_grid_arguments([argument])
    assert message in str(error.value)


def test_key_given_twice_is_refused() -> None:
    """Silently using only the second list would drop values that the user asked for."""
    with pytest.raises(SpecError, match="given twice"):
        parse_grid_arguments(["train.batch=1", "train.batch=2"])


def test_sweepable_and_unsweepable_keys_are_disjoint() -> None:
    assert {"train.learning_rate", "train.momentum", "model.preset", "data.sample"} <= set(known_keys())
    assert not set(known_keys()) & set(UNSWEEPABLE_KEYS)


def test_grid_is_every_combination_once() -> None:
    points = grid(parse_grid_arguments(["train.batch=32,64,32", "train.learning_rate=0.1,0.2"]))
    assert [tuple(point.values()) for point in points] == [(32, 0.1), (32, 0.2), (64, 0.1), (64, 0.2)]


def test_grid_rejects_ranges_and_too_many_points() -> None:
    with pytest.raises(SpecError, match="works only with --random N"):
        grid(parse_grid_arguments(["train.learning_rate=1e-3..1"]))
    with pytest.raises(SpecError, match=f"at most {POINTS_MAX:,}"):
        grid({"train.batch": list(range(1, 102)), "train.samples": list(range(1, 102))})


@pytest.mark.slow
@given(st.integers(0, 2**32 - 1), st.integers(1, 20), st.integers(1, 20))
def test_larger_draw_extends_the_smaller_one(seed: int, count: int, extra: int) -> None:
    """This lets a random search be extended without repeating trials."""
    choices = parse_grid_arguments(["train.learning_rate=1e-3..1", "train.batch=16..256", "train.momentum=0,0.9"])
    points = draw(choices, count + extra, seed)
    assert draw(choices, count, seed) == points[:count] and len(points) == count + extra
    assert all(1e-3 <= point["train.learning_rate"] <= 1 and 16 <= point["train.batch"] <= 256 for point in points)
    assert all(isinstance(point["train.batch"], int) for point in points)


def test_ranges_are_sampled_log_uniformly() -> None:
    """About half of the values should lie below the range's geometric mean."""
    points = draw(parse_grid_arguments(["train.learning_rate=1e-4..1"]), 400, seed=1)
    below = sum(math.log10(point["train.learning_rate"]) < -2 for point in points)
    assert 160 < below < 240


def test_draw_stops_when_combinations_are_exhausted() -> None:
    assert len(draw(parse_grid_arguments(["train.batch=16,32", "train.momentum=0,0.9"]), 50, seed=3)) == 4
