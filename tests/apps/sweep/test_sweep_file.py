"""Tests that a sweep's file and options are fully validated before training starts."""

from pathlib import Path
from typing import Any

import pytest

from gossip.apps.sweep.sweep_file import SweepRequest, read_sweep
from gossip.errors import SpecError

SPEC = 'seed = 4\n[data]\nrecipe = "glyphs"\n[model]\npreset = "mlp"\n'
SWEEP = """\
spec = "../small.toml"
sample = "10%"
seeds = 2
[grid]
train.learning_rate = [0.1, 0.2]
train.batch = [32]
"""


def read(tmp_path: Path, *grid: str, sweep: str = "", **options: Any) -> SweepRequest:
    (tmp_path / "small.toml").write_text(SPEC)
    (tmp_path / "sweeps").mkdir(exist_ok=True)
    (tmp_path / "sweeps" / "s.toml").write_text(sweep)
    return read_sweep(tmp_path / ("sweeps/s.toml" if sweep else "small.toml"), grid, options)


def test_options_override_the_sweep_file(tmp_path: Path) -> None:
    request = read(tmp_path, sweep=SWEEP)
    assert len(request.points) == 2 and request.seeds == 2 and request.seed == 4
    assert request.base.common_experiment().data.sample == "10%"
    wider = read(tmp_path, "train.batch=16,64", sweep=SWEEP, seeds=1, sample=500, stop_early=True)
    assert len(wider.points) == 4 and (wider.seeds, wider.stop_early) == (1, True)
    assert wider.base.common_experiment().data.sample == 500
    assert len(read(tmp_path, "train.batch=16,64,128", sweep='spec = "../small.toml"').points) == 3


@pytest.mark.parametrize(
    ("grid", "options", "message"),
    [
        ((), {}, "nothing to sweep over"),
        (("train.batch=32,x",), {}, "train.batch = 'x': expected a whole number"),
        (("train.learning_rate=0.1,200",), {}, "train.learning_rate = 200: expected a number above 0"),
        (("model.preset=mlp,lenett",), {}, "lenet"),
        (("data.sample=10%,11000",), {}, "after the validation split: expected at most 10,800"),
        (("train.batch=16..1000000",), {"random": 20}, "expected a whole number from 1 to 65536"),
        (("train.batch=32",), {"sample": "0%"}, "data.sample = '0%'"),
    ],
)
def test_invalid_grid_value_raises_spec_error(
    tmp_path: Path, grid: tuple[str, ...], options: dict[str, Any], message: str
) -> None:
    with pytest.raises(SpecError) as error:
        read(tmp_path, *grid, **options)
    assert message in str(error.value)


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("seeds = 2", "seed = 2", "did you mean seeds?"),
        ("seeds = 2", "seeds = 0", "expected a whole number from 1 to 100"),
        ('spec = "../small.toml"', "", "spec: missing"),
        ("../small.toml", "none.toml", "cannot read the experiment file"),
        ("[0.1, 0.2]", "0.1", "expected a list, or a range"),
        ("[0.1, 0.2]", "[]", "expected a list, or a range"),
        ("train.batch", "train.bach", "did you mean train.batch?"),
        ("[grid]", "grid = 3\n[x]", "grid = 3: expected a table"),
        ("[grid]", "[grid", "not valid TOML"),
    ],
)
def test_invalid_sweep_file_raises_spec_error(tmp_path: Path, old: str, new: str, message: str) -> None:
    with pytest.raises(SpecError) as error:
        read(tmp_path, sweep=SWEEP.replace(old, new))
    assert message in str(error.value)


def test_grid_can_supply_a_required_key(tmp_path: Path) -> None:
    """AdamW has no default learning rate, so the experiment is valid only with the grid's value."""
    (tmp_path / "adam.toml").write_text(SPEC + '[train]\noptimizer = "adamw"\n')
    request = read_sweep(tmp_path / "adam.toml", ("train.learning_rate=0.001,0.01",), {})
    assert [request.base.experiment(point).train.learning_rate for point in request.points] == [0.001, 0.01]
    other = read_sweep(tmp_path / "adam.toml", ("train.learning_rate=0.1",), {})
    assert other.base.identity() == request.base.identity()
