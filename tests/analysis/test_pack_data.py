"""Tests that analysis/pack_data.py rebuilds the benchmarks' zip files from the public pictures, byte for byte."""

import os
import shutil
import sys
from pathlib import Path

import pack_data
import pytest

from harness.cli import run_script

DATA = Path(os.environ.get("GOSSIP_DATA", ""))


def run_pack_data(monkeypatch: pytest.MonkeyPatch, *args: str | Path) -> None:
    monkeypatch.setattr(sys, "argv", ["pack_data.py", *map(str, args)])
    run_script(pack_data.main)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("option", "name", "subfolder"),
    [
        pytest.param("--cifar10", "cifar10-jpg", ".", marks=pytest.mark.soak),  # 60,000 files
        ("--caltech101", "caltech101-subset", "101_ObjectCategories"),
    ],
)
def test_pictures_give_the_published_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, option: str, name: str, subfolder: str
) -> None:
    originals = sorted((DATA / name).rglob("*.zip"))
    if not originals:
        pytest.skip(f"set GOSSIP_DATA to a folder that holds {name}/")
    download, out = tmp_path / "download", tmp_path / "out"
    for original in originals:
        shutil.unpack_archive(original, download)
    class_folder = next(download.rglob("*.jpg")).parent
    for unwanted in ("image_0031.jpg", "._0000.jpg", "tmp"):
        (class_folder / unwanted).write_text("not in the zip file")
    run_pack_data(monkeypatch, out, option, download / subfolder)
    for original in originals:
        assert (out / original.relative_to(DATA)).read_bytes() == original.read_bytes()


@pytest.mark.parametrize(
    ("option", "picture", "problem"),
    [
        ("--cifar10", "train/airplane/0000.jpg", "airplane: its pictures differ"),
        ("--cifar10", "inner/train/airplane/0000.jpg", "airplane: found no pictures such as 0000.jpg"),
        ("--caltech101", "accordion/image_0001.jpg", "download: its pictures differ"),
        ("--caltech101", "inner/accordion/image_0001.jpg", "download: found no pictures such as accordion/"),
    ],
)
def test_other_pictures_are_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, option: str, picture: str, problem: str
) -> None:
    path = tmp_path / "download" / picture
    path.parent.mkdir(parents=True)
    path.write_text("another picture")
    with pytest.raises(SystemExit, match=problem):
        run_pack_data(monkeypatch, tmp_path / "out", option, tmp_path / "download")
    assert not (tmp_path / "out").exists()


def test_output_must_be_a_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    out = tmp_path / "out"
    out.write_text("keep this")
    with pytest.raises(SystemExit):
        run_pack_data(monkeypatch, out, "--cifar10", tmp_path)
    assert "is a file: expected a folder" in capsys.readouterr().err
    assert out.read_text() == "keep this"
