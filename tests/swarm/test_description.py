"""Tests a run's description: what programs and experiments put into it, and what a peer's text may be."""

import json
import math
from pathlib import Path

import pytest

from gossip.builtin.spec import load
from gossip.errors import SpecError
from gossip.swarm.description import CANONICAL_BYTES_MAX, RunDescription, canonical_json, without_owner

PROGRAM = RunDescription.of_program("mine", 500, ("weight 2x4", "bias 2"), "members", averages_momentum=True)
OWNER = "ab" * 32


def test_programs_form_holds_only_what_the_program_gave() -> None:
    """The hash names the run in tickets and signatures, so a change of this text would end every stored swarm."""
    assert PROGRAM.canonical == (
        b'{"name":"mine","owner":"","program":'
        b'{"averages_momentum":true,"scaling":"members","steps":500,"tensors":["weight 2x4","bias 2"]}}'
    )
    assert RunDescription.read(PROGRAM.canonical) == PROGRAM
    assert (PROGRAM.unit, PROGRAM.length, PROGRAM.time_limit_s) == ("steps", 500, math.inf)


def test_experiment_provides_a_description_with_its_own_hash() -> None:
    experiment = load(Path("two-machines"), {"train.time": "2 min"})
    description = experiment.description
    assert (description.hash, description.length) == (experiment.hash, experiment.train.samples)
    assert (description.is_program, description.unit, description.time_limit_s) == (False, "samples", 120)


def test_owner_changes_the_hash_and_nothing_else() -> None:
    owned = PROGRAM.owned_by(OWNER)
    assert owned.owner == OWNER and owned.hash != PROGRAM.hash
    assert without_owner(owned.canonical) == PROGRAM.canonical


def test_fields_of_a_later_version_stay_in_the_text() -> None:
    """A newcomer must arrive at the founder's hash, whatever it understands of the text."""
    text = canonical_json(json.loads(PROGRAM.canonical) | {"later": [1, 2]})
    assert RunDescription.read(text).canonical == text
    assert json.loads(RunDescription.read(text).owned_by(OWNER).canonical)["later"] == [1, 2]


@pytest.mark.parametrize(
    "text",
    [
        b"",
        b"7",
        b'["program"]',
        b"\xff",
        PROGRAM.canonical.replace(b"500", b"0"),
        PROGRAM.canonical.replace(b"members", b"square"),
        PROGRAM.canonical.replace(b"mine", b"../up"),
        PROGRAM.canonical + b" " * CANONICAL_BYTES_MAX,
    ],
    ids=range(8),
)
def test_invalid_text_is_refused_with_its_source(text: bytes) -> None:
    with pytest.raises(SpecError, match=r"^the founder's text"):
        RunDescription.read(text, "the founder's text")
