"""Tests that this version reads the same values from each stored file as the release that wrote it.

A question names a function of readers.py and its arguments, such as "checkpoint runs/first". Its answer is the
function's result.
"""

import contextlib
import re
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.released import readers
from tests.released.archives import LOCAL_ADDRESS, RELEASES, contents, recorded_answers, unpacked, working_in
from tests.released.comparing import changed_values

BYTES_MAX = 3_650_000
PACKAGE_BY_READER = {
    "saved_loop": "torch",
    "weighted_loop": "torch",
    "plain_loop": "torch",
    "final_model_layout": "torch",
    "jax_loop": "jax",
    "exported": "onnx",
    "board_notes": "starlette",
    "board_page": "starlette",
}
# The answers to these questions depend on the processor's rounding. All other answers must be exactly equal.
INEXACT_QUESTIONS = ("gossip eval", "gossip predict", "exported", "cached_photo", "prepared_anew")
TOLERANCE = 1e-3
SLOW_QUESTIONS = (
    *INEXACT_QUESTIONS,
    *PACKAGE_BY_READER,
    "gossip sweep",
)  # these questions load kernels or a large package
# The first two releases showed a loss of 0 for a node that had not reported one.
INTENDED_CHANGES = {"/nodes/0/loss: 0.0 became None"}


def cases() -> list[Any]:
    slow = [pytest.mark.slow, pytest.mark.xdist_group("released")]
    return [
        pytest.param(release, question, marks=slow if question.startswith(SLOW_QUESTIONS) else [])
        for release in RELEASES
        for question in recorded_answers(release)
    ]


@pytest.fixture(scope="module")
def copies() -> Iterator[Path]:
    """A folder with one copy of each release's files, which all questions share."""
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory())).resolve()
        for release in RELEASES:
            stack.enter_context(unpacked(release, folder / release))
        yield folder


@pytest.mark.posix("the paths in the stored files")
@pytest.mark.parametrize(("release", "question"), cases())
def test_stored_file_gives_the_recorded_values(copies: Path, release: str, question: str) -> None:
    if package := PACKAGE_BY_READER.get(question.split()[0]):
        pytest.importorskip(package)
    with working_in(copies / release):
        actual = readers.answer(question)
    tolerance = TOLERANCE if question.startswith(INEXACT_QUESTIONS) else 0.0
    changes = sorted(set(changed_values(recorded_answers(release)[question], actual, tolerance)) - INTENDED_CHANGES)
    assert not changes, "\n".join(changes)


def test_every_released_format_of_models_and_data_is_stored() -> None:
    """This checks the fixtures: a run that silently chose another format would leave a format untested."""
    stored = b"".join(content for release in RELEASES for content in contents(release).values())
    formats = {name.decode() for name in re.findall(rb'format"?\s*[:=]\s*"([\w-]+)"', stored)}
    assert formats >= {"gossip-1", "gossip-2", "gossip-3", "gossip-4", "gossip-5", "gossip-checkpoint-1"}
    assert formats >= {"glyphs", "idx", "zips", "chunks", "cropped-chunks", "own", "float-chunks", "float-own"}


@pytest.mark.parametrize("release", RELEASES)
def test_no_stored_file_names_a_folder_or_port_of_its_machine(release: str) -> None:
    """tests/style checks ordinary files for machine-specific paths, but does not open these zip archives."""
    local = re.compile(f"/(home|root|tmp|work|Users|var)/|{LOCAL_ADDRESS}".encode())
    assert [name for name, content in contents(release).items() if local.search(content)] == []


def test_the_folder_stays_small_even_when_unpacked() -> None:
    """Every clone includes this folder. The .xz files count at their compressed size, since few tests unpack them."""
    paths = [
        path for path in Path(__file__).parent.rglob("*") if path.is_file() and path.suffix not in (".pyc", ".zip")
    ]
    archived = sum(len(content) for release in RELEASES for content in contents(release).values())
    assert sum(path.stat().st_size for path in paths) + archived < BYTES_MAX
