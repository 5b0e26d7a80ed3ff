"""Tests the output and files of `gossip data` and `gossip train FOLDER`."""

import json
from pathlib import Path

import pytest
from click.testing import CliRunner, Result
from PIL import Image, ImageDraw

from gossip.api import experiment
from gossip.commands.cli import cli
from gossip.errors import GossipError
from gossip.platforms import shell


@pytest.fixture
def pictures(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Create an image folder of squares and discs, and change to an empty working folder beside it."""
    monkeypatch.setenv("GOSSIP_CACHE", str(tmp_path / "cache"))
    (tmp_path / "here").mkdir()
    monkeypatch.chdir(tmp_path / "here")
    for number in range(80):
        image = Image.new("L", (12, 12), 255)
        box = (1, 1, 4 + number % 7, 4 + number % 7)
        pen = ImageDraw.Draw(image)
        (pen.rectangle if number % 2 else pen.ellipse)(box, fill=number)
        path = tmp_path / "my shapes" / ("square" if number % 2 else "disc") / f"{number}.png"
        path.parent.mkdir(parents=True, exist_ok=True)
        image.save(path)
    return tmp_path / "my shapes"


def run(*args: object, status: int = 0) -> Result:
    result = CliRunner().invoke(cli, list(map(str, args)))
    assert result.exit_code == status, result.output + str(result.exception)
    return result


def test_data_look_reports_classes_and_writes_contact_sheet(pictures: Path) -> None:
    (pictures / "disc" / "broken.png").write_bytes(b"x")
    for _ in range(2):  # the second call uses the cache, and must report the same
        result = run("data", "look", pictures, "--json")
        report = json.loads(result.stdout.splitlines()[-1])
        assert report["classes"] == {"disc": 32, "square": 32} and report["held_out"] == {"disc": 8, "square": 8}
        assert report["shape"] == [12, 12, 1]
        assert "cannot be read, left out: 1 (disc/broken.png" in result.stdout
    with Image.open("my-shapes-classes.png") as sheet:
        assert sheet.width > 12 * 64 and sheet.height > 2 * 64
    assert not list(pictures.glob("*.png")), "nothing is written beside the pictures"


def test_prepare_is_reproducible_and_verify_detects_damage(pictures: Path) -> None:
    args = ("data", "prepare", pictures, "--size", "8x10", "--colour", "--held-out", "25%", "--json", "--out")
    reports = [json.loads(run(*args, name).stdout.splitlines()[-1]) for name in ("one", "two")]
    assert reports[0]["manifest_sha256"] == reports[1]["manifest_sha256"]
    assert (reports[0]["shape"], reports[0]["test_samples"]) == ([8, 10, 3], 20)
    assert "every chunk is as it was" in run("data", "verify", "one").stdout
    (Path("one") / "chunks" / "00000.bin").write_bytes(b"")
    failure = run("data", "verify", "one", status=1)
    assert isinstance(failure.exception, GossipError) and "00000.bin" in str(failure.exception)


@pytest.mark.parametrize(
    ("args", "message"),
    [
        (["--size", "big"], "expected pixels up to 1024"),
        (["--size", "9999"], "expected pixels up to 1024"),
        (["--held-out", "all"], "expected a share such as 10%"),
    ],
)
def test_prepare_rejects_invalid_options(pictures: Path, args: list[str], message: str) -> None:
    assert message in run("data", "prepare", pictures, "--out", "x", *args, status=2).output


def test_python_api_writes_only_to_the_cache(pictures: Path) -> None:
    spec = experiment(pictures, {"train.batch": 16}, nodes=2)
    assert (spec.name, spec.data.shards, spec.train.batch) == ("my-shapes", 2, 16)
    assert spec.recipe.classes == ("disc", "square") and not list(Path().iterdir())


def test_label_option_requires_data() -> None:
    assert "--label and --init work only with DATA" in run("train", "mnist-mlp", "--label", "x", status=2).output


def test_quoted_tilde_is_the_home_folder(pictures: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(pictures.parent))
    monkeypatch.setenv("USERPROFILE", str(pictures.parent))
    assert (
        f"gossip train {shell.quote(pictures.parent / 'my set')}"
        in run("data", "prepare", "~/my shapes/", "--out", "~/my set").stdout
    )
    assert "every chunk is as it was" in run("data", "verify", "~/my set").stdout
    assert (pictures.parent / "my set").is_dir() and not list(Path().iterdir())
