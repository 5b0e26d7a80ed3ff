"""Tests that a privacy budget spent under an earlier version is still accounted for, and is not spent twice.

The ledger of a4f7bdc lists two differentially private summaries ("releases") of patients.csv, each at epsilon 8, which
compose to epsilon 11.7. That of 6f590ca9 lists one of visits.csv, which protects each home with all its rows, and that
of dfcc36a8 one of survey.csv, with its columns' patterns. The test parameter `release` means something else: it is the
git commit of the gossip version that wrote the files. test_resuming.py resumes the private members.
"""

import shutil
from pathlib import Path
from unittest.mock import Mock

import pytest

from gossip.errors import DataError
from tests.released.archives import recorded_answers
from tests.released.comparing import changed_values
from tests.released.make.inputs import survey, visits
from tests.released.readers import answer, gossip, read_json

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("released"), pytest.mark.usefixtures("files")]


class TrainingStarts(Exception):
    """Ends `gossip train` once its data are ready, since training spends no budget."""


@pytest.mark.parametrize(
    ("release", "data"),
    [("a4f7bdc", "patients.csv"), ("6f590ca9", "visits.csv --schema schemas/visits.toml"), ("dfcc36a8", "survey.csv")],
)
def test_new_run_reuses_the_stored_private_summary(release: str, data: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gossip.deploy.local.Launcher.run", Mock(side_effect=TrainingStarts))
    shutil.rmtree("cache", ignore_errors=True)  # so the synthetic samples have to come from the ledger
    with pytest.raises(TrainingStarts):
        gossip("train", *data.split(), "--epsilon", "8", "--nodes", "1")
    before = recorded_answers(release)["ledger"]
    (guarantee,) = map(read_json, Path("cache").glob("*/privacy.json"))
    assert [guarantee["epsilon"], guarantee["delta"]] == before["total"]
    assert list(changed_values(before, answer("ledger"))) == []


@pytest.mark.parametrize("release", ["a4f7bdc"])
def test_spent_budget_applies_to_a_renamed_subset_of_the_rows() -> None:
    Path("part.csv").write_text("".join(Path("patients.csv").read_text().splitlines(keepends=True)[:200]))
    with pytest.raises(DataError, match=r"epsilon 11\.7 is spent"):
        gossip("train", "part.csv", "--epsilon", "8", "--nodes", "1")


@pytest.mark.parametrize("release", ["6f590ca9"])
def test_spent_budget_applies_to_new_rows_of_a_released_group() -> None:
    visits("later.csv", range(129, 229), 1)  # only the first of these homes is in visits.csv
    with pytest.raises(DataError, match="epsilon 8 is spent"):
        gossip("train", "later.csv", "--schema", "schemas/visits.toml", "--epsilon", "8", "--nodes", "1")


@pytest.mark.parametrize("release", ["dfcc36a8"])
def test_spent_budget_applies_to_a_table_with_other_words_and_column_names() -> None:
    survey("recoded.csv", is_recoded=True)
    with pytest.raises(DataError, match="epsilon 8 is spent"):
        gossip("train", "recoded.csv", "--epsilon", "8", "--nodes", "1")
