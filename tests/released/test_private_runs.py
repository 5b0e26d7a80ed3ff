"""Tests that a privacy budget spent under an earlier version is still accounted for, and is not spent twice.

The ledger is gossip's record of spent privacy budget. The stored ledger lists two differentially private summaries
("releases") of patients.csv, each at epsilon 8, which compose to epsilon 11.7. The test parameter `release` means
something else: it is the git commit of the gossip version that wrote the files.
"""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from gossip.errors import DataError
from tests.released.archives import recorded_answers
from tests.released.nodes import resumed
from tests.released.readers import answer, gossip

pytestmark = [
    pytest.mark.slow,
    pytest.mark.xdist_group("released"),
    pytest.mark.usefixtures("files"),
    pytest.mark.parametrize("release", ["a4f7bdc"]),
]


def assert_nothing_more_is_spent(release: str, result: dict[str, object]) -> None:
    before = recorded_answers(release)["ledger"]
    assert [result["epsilon"], result["delta"]] == before["total"]
    assert len(answer("ledger")["releases"]) == len(before["releases"])


@pytest.mark.usefixtures("slow_steps")
def test_a_private_member_resumes_with_its_budget(release: str) -> None:
    step = recorded_answers(release)["checkpoint runs/own"][0]["step"]
    with resumed("runs/own") as node:
        assert node.wait_for("restored")["step"] == step
    assert_nothing_more_is_spent(release, node.result())


def test_new_run_reuses_the_stored_private_summary(release: str) -> None:
    shutil.rmtree("cache")  # so the synthetic samples have to come from the ledger
    command = "train patients.csv --epsilon 8 --nodes 1 --alone-steps 0 --run-dir new"
    assert_nothing_more_is_spent(release, gossip(*command.split()))


def test_spent_budget_applies_to_a_renamed_subset_of_the_rows() -> None:
    Path("part.csv").write_text("".join(Path("patients.csv").read_text().splitlines(keepends=True)[:200]))
    with pytest.raises(DataError, match=r"epsilon 11\.7 is spent"):
        gossip("train", "part.csv", "--epsilon", "8", "--nodes", "1")
