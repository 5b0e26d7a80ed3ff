"""Checks of the repository itself: no machine-specific paths, valid links and examples, and a working Makefile."""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from gossip.builtin import spec

CHECKOUT = Path(__file__).parents[2]
TEXT_BYTES_MAX = 2_000_000
# The strings are split so that the pattern does not match this file.
FORBIDDEN = re.compile("|".join(("/ho" + "me/[a-z]", "/ro" + "ot/", "/wo" + "rk/", "/Us" + "ers/[A-Za-z]")))


def tracked_files() -> list[Path]:
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    result = subprocess.run(command, cwd=CHECKOUT, capture_output=True, text=True, check=False)
    if result.returncode != 0:
        pytest.skip("needs a git checkout")
    paths = [CHECKOUT / name for name in result.stdout.split("\0") if name]
    return [path for path in paths if path.is_file() and path.stat().st_size < TEXT_BYTES_MAX]


@pytest.mark.not_under_wine("has no git")
def test_no_file_contains_a_machine_specific_path() -> None:
    """A path into somebody's home directory does not work on other machines."""
    violations = []
    for path in tracked_files():
        try:
            lines = path.read_text(encoding="utf-8").splitlines()
        except UnicodeDecodeError:
            continue
        violations += [
            f"{path.relative_to(CHECKOUT)}:{n}: {line}" for n, line in enumerate(lines, 1) if FORBIDDEN.search(line)
        ]
    assert not violations, "\n".join(violations)


@pytest.mark.parametrize("path", sorted(CHECKOUT.glob("deploy/experiments/*.toml")), ids=lambda path: path.name)
def test_every_experiment_loads(path: Path) -> None:
    """Beginners start from these files, so they must stay valid."""
    assert spec.load(path).name


def test_files_named_in_the_readme_exist() -> None:
    """Commands in README's fenced blocks name files of this repository."""
    readme = CHECKOUT / "README.md"
    blocks = re.findall(r"^```[^\n]*\n(.*?)^```", readme.read_text(encoding="utf-8"), re.MULTILINE | re.DOTALL)
    words = " ".join(blocks).split()
    folders = [path.name for path in CHECKOUT.iterdir() if path.is_dir() and path.name not in ("runs", "build", "dist")]
    mentioned_files = [
        word for word in words if re.fullmatch(rf"({'|'.join(map(re.escape, folders))})/[\w./-]+\.\w+", word)
    ]
    assert [name for name in mentioned_files if not (CHECKOUT / name).exists()] == []


def experiment_page() -> str:
    return (CHECKOUT / "docs" / "reference" / "experiment.md").read_text(encoding="utf-8")


def test_documented_experiment_matches_shipped_preset(tmp_path: Path) -> None:
    """The first example in docs/reference/experiment.md equals mnist-mlp.toml."""
    (tmp_path / "shown.toml").write_text(re.findall(r"^```toml\n(.*?)^```", experiment_page(), re.M | re.S)[0])
    assert spec.load(tmp_path / "shown.toml").hash == spec.load("mnist-mlp").hash


@pytest.mark.not_under_wine("has no git")
def test_markdown_link_targets_exist() -> None:
    """Checks both the linked file and the heading anchor, which is derived as on GitHub."""
    for page in [path for path in tracked_files() if path.suffix == ".md"]:
        for target in re.findall(r"\]\(([^)\s]+)\)", page.read_text(encoding="utf-8")):
            path, _, heading = target.partition("#")
            if "://" in target:
                continue
            linked_file = page.parent / path if path else page
            assert linked_file.exists(), f"{page.relative_to(CHECKOUT)}: {target}"
            titles = re.findall(r"^#+ (.*)$", linked_file.read_text(encoding="utf-8"), re.MULTILINE) if heading else []
            names = [re.sub(r"[^\w -]", "", title.lower()).replace(" ", "-") for title in titles]
            assert not heading or heading in names, f"{page.relative_to(CHECKOUT)}: {target}"


# -- Makefile ---------------------------------------------------------------------------------------


def make(folder: Path, *words: str) -> subprocess.CompletedProcess[str]:
    if shutil.which("make") is None:
        pytest.skip("needs a POSIX system with make")
    for name in ("Makefile", ".python-version"):
        shutil.copy(CHECKOUT / name, folder)
    for name in ("requirements.txt", "pyproject.toml", "setup.py"):
        (folder / name).touch()
    environment = {name: value for name, value in os.environ.items() if not name.startswith("MAKE")}
    return subprocess.run(
        ["make", *words], cwd=folder, env=environment, capture_output=True, text=True, timeout=30, check=False
    )


@pytest.mark.parametrize("goal", ["demo", "test", "check", "docs", "soak", "recording", "notebooks"])
def test_make_without_python_prints_one_line_install_hint(tmp_path: Path, goal: str) -> None:
    """Without a usable Python (missing, too old or lacking venv), make prints a hint and leaves no partial .venv."""
    result = make(tmp_path, goal, "PYTHON=no-such-python")
    (line,) = result.stderr.splitlines()
    assert "sudo apt-get install git make python3 python3-venv" in line
    assert result.returncode != 0 and result.stdout == "" and not (tmp_path / ".venv").exists()


def test_make_reinstalls_only_when_requirements_change(tmp_path: Path) -> None:
    """If the stamp files are newer than their sources, make runs only the target's own command."""
    (tmp_path / ".venv" / "bin").mkdir(parents=True)
    make(tmp_path, "--version")
    for name in ("bin/uv", "installed", "installed-dev"):
        (tmp_path / ".venv" / name).touch()
    demo = make(
        tmp_path, "--dry-run", "demo", "--old-file=requirements.txt", "--old-file=pyproject.toml", "--old-file=setup.py"
    )
    assert demo.stdout.splitlines() == [".venv/bin/gossip demo"], demo
    changed = make(tmp_path, "--dry-run", "demo", "--what-if=requirements.txt")
    assert "uv pip install" in changed.stdout


def test_all_tests_with_pytorch_are_marked_slow() -> None:
    """An unmarked test in tests/torch would never run: `make test` skips that folder, and `make check` needs a mark."""
    files = sorted((CHECKOUT / "tests" / "torch").rglob("test_*.py"))
    assert files
    assert not [path for path in files if not re.search(r"\npytestmark = .*mark\.slow", path.read_text("utf-8"))]
