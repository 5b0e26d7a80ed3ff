"""Tests that the notebooks run, and that stale ones are found. The committed outputs need not be up to date."""

import json
import shutil
import sys
from pathlib import Path

import pytest
import run
from notebooks import build, stored

import gossip
from gossip.errors import DataError

each_notebook = pytest.mark.parametrize("source", stored.SOURCES, ids=lambda path: path.stem)


@pytest.fixture
def toy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return the source of the only notebook of a checkout."""
    source = tmp_path / "01_toy.py"
    monkeypatch.setattr(stored, "SOURCES", [source])
    return source


@pytest.mark.parametrize(
    ("text", "is_stale"),
    [
        (json.dumps({"metadata": {stored.VERSION_KEY: gossip.__version__}}), False),
        (json.dumps({"metadata": {stored.VERSION_KEY: "0.1.0"}}), True),
        ('{"metadata": {}}', True),
        ("damaged", True),
    ],
)
def test_notebook_is_stale_unless_this_version_made_it(toy: Path, text: str, is_stale: bool) -> None:
    toy.with_suffix(".ipynb").write_text(text)
    assert stored.is_stale(toy) is is_stale


@pytest.mark.parametrize(("names", "output"), [([], "analysis/notebooks/01_toy.ipynb\n"), (["bytes"], "")])
def test_stale_option_lists_notebooks_unless_tables_are_named(
    toy: Path, names: list[str], output: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(run.Benchmark, "stale_cases", lambda _: [])
    monkeypatch.setattr(sys, "argv", ["run.py", "--stale", *names])
    with pytest.raises(SystemExit) as raised:
        run.main()
    assert (capsys.readouterr().out, raised.value.code) == (output, 1 if output else 0)


@pytest.mark.slow
@each_notebook
def test_committed_notebook_matches_its_source(source: Path) -> None:
    """After changing a source, run analysis/notebooks/build.py; --text is enough for prose."""
    pytest.importorskip("jupytext")
    committed = json.loads(source.with_suffix(".ipynb").read_bytes())["cells"]
    assert ["".join(cell["source"]) for cell in committed] == [cell.source for cell in build.read_source(source).cells]


@pytest.mark.slow
def test_text_update_keeps_outputs_and_refuses_changed_code(tmp_path: Path) -> None:
    pytest.importorskip("jupytext")
    source, target = (Path(shutil.copy(stored.SOURCES[0].with_suffix(end), tmp_path)) for end in (".py", ".ipynb"))
    text = source.read_text("utf-8")
    expected = target.read_text("utf-8").replace("What to see", "Result")
    source.write_text(text.replace("What to see", "Result"), "utf-8")
    assert build.update_text(source).read_text("utf-8") == expected
    source.write_text(text.replace("import os", "import re"), "utf-8")
    with pytest.raises(DataError, match="a code cell has changed"):
        build.update_text(source)


@pytest.fixture
def small_notebooks(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("matplotlib", "jupytext", "nbclient", "ipykernel"):
        pytest.importorskip(name)
    monkeypatch.setenv("GOSSIP_NOTEBOOKS", "small")


@pytest.mark.soak
@pytest.mark.usefixtures("small_notebooks")
@each_notebook
def test_every_notebook_runs_and_draws(source: Path, tmp_path: Path) -> None:
    assert "image/png" in build.build(source, tmp_path).read_text("utf-8")


@pytest.mark.soak
@pytest.mark.usefixtures("small_notebooks")
def test_bandwidth_notebook_reports_on_a_run_folder_or_prints_one_error(tmp_path: Path) -> None:
    gossip.simulate(
        {"model": {"preset": "mlp"}, "train": {"samples": 2_000}}, nodes=2, step_s=0.05, folder=tmp_path / "mine"
    )
    setup, report, *_ = (cell.source for cell in build.read_source(stored.SOURCES[0]).cells if cell.cell_type == "code")
    reports = [report.replace('= ""', f"= {str(tmp_path / name)!r}") for name in ("mine", "missing")]
    source = tmp_path / "01_own_run.py"
    source.write_text("".join(f"# %%\n{cell}\n\n" for cell in (setup, *reports)), "utf-8")
    _, found, missing = (cell["outputs"] for cell in json.loads(build.build(source, tmp_path).read_bytes())["cells"])
    assert "image/png" in str(found) and "lz4 saved" in str(found)
    (error,) = missing
    (line,) = error["text"]
    assert line.startswith("RUN_FOLDER: ") and "no run there" in line
