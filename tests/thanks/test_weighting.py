"""Tests that contributors are credited from other members' reports, and that false claims earn nothing."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest
from click.testing import CliRunner

from gossip import spec
from gossip.cli import cli
from gossip.errors import SpecError
from gossip.identity.owner import SwarmName
from gossip.protocol.interface.messages import Thanks
from gossip.runs import RunFolder
from gossip.thanks.audits import note_audits
from gossip.thanks.record import NAME, Record, Signer
from gossip.thanks.weighting import Work, lower_median, who_helped

SWARM = SwarmName(b"spechash", b"swarm--1")
OWN, ANNA, BERT, CLEO, LIAR, FRIEND = (letter * 32 for letter in (b"o", b"a", b"b", b"c", b"l", b"f"))
HUGE = 2**50


def report(name: str = "", **seen: tuple[int, int]) -> Thanks:
    """Build a report. Each keyword is the first letter of a member's key, with (exchanges, samples) as its value."""
    helpers = ((letter.encode() * 32, "", exchanges, samples, 60) for letter, (exchanges, samples) in seen.items())
    return Thanks(name, tuple(helpers))


def record(reports: dict[bytes, Thanks], own: bytes = OWN) -> Record:
    signed = tuple((member, Signer(member, member, SWARM).sign(said)) for member, said in reports.items())
    return Record(key=own, spec_hash=SWARM.spec_hash, swarm_id=SWARM.swarm_id, words=signed)


def samples(*records: Record, unsound: tuple[bytes, ...] = ()) -> dict[bytes, int]:
    return {each.key: each.work.samples for each in who_helped(records, unsound)}


HEALTHY = {
    OWN: report(a=(90, 900), b=(100, 500), c=(80, 700)),
    ANNA: report("Anna", o=(90, 800), b=(99, 510), c=(80, 720)),
    BERT: report("Bert", o=(95, 810), a=(98, 920), c=(81, 710)),
}


def test_members_count_by_what_others_say() -> None:
    """Cleo left without sending a report, but appears in the reports of the others."""
    found = who_helped([record(HEALTHY)])
    assert [(each.key, each.name, each.work.samples) for each in found] == [
        (ANNA, "Anna", 900),
        (OWN, "", 810),
        (CLEO, "", 710),
        (BERT, "Bert", 500),
    ]
    assert found[0].work == Work(90 + 98, 900, 60) and [each.is_own for each in found] == [False, True, False, False]


def test_new_keys_that_praise_each_other_get_nothing() -> None:
    """Ten new keys report huge numbers for each other. Only the work that our node observed counts."""
    ring = {bytes([number]) * 32: number for number in range(10)}
    praise = Thanks("", tuple((key, "", HUGE, HUGE, HUGE) for key in (*ring, FRIEND)))
    met = replace(HEALTHY[OWN], helpers=(*HEALTHY[OWN].helpers, *((key, "", 2, 7, 1) for key in ring)))
    found = samples(record(HEALTHY | dict.fromkeys(ring, praise) | {OWN: met}))
    assert found.items() >= samples(record(HEALTHY)).items()
    assert all(found[key] <= 7 for key in ring) and FRIEND not in found


def test_a_liar_of_long_standing_helps_no_friend() -> None:
    """The liar can neither raise its own or a friend's credit, nor lower credit that others confirm."""
    own = replace(HEALTHY[OWN], helpers=(*HEALTHY[OWN].helpers, (LIAR, "", 100, 300, 60)))
    lies = report(l=(HUGE, HUGE), f=(HUGE, HUGE), b=(HUGE, HUGE), a=(0, 0))
    found = samples(record(HEALTHY | {OWN: own, LIAR: lies}))
    assert FRIEND not in found and found[LIAR] == 300 and found[BERT] <= 510 and found[ANNA] == 900


def test_a_changed_or_borrowed_report_does_not_count() -> None:
    """A signature holds for one member in one run."""
    honest = record(HEALTHY)
    forged = tuple((key, replace(said, name="Eve") if key == BERT else said) for key, said in honest.words)
    names = {each.key: each.name for each in who_helped([msgspec.structs.replace(honest, words=forged)])}
    assert names[BERT] == "" and names[ANNA] == "Anna"
    assert not who_helped([msgspec.structs.replace(honest, swarm_id=b"swarm--2")])


def test_named_work_earns_nothing() -> None:
    """The audit overrides what the other members report about Anna."""
    assert ANNA not in samples(record(HEALTHY), unsound=(ANNA,))


def test_nodes_of_one_folder_speak_for_each_other() -> None:
    """This is the case of `gossip train`, where all nodes are local."""
    first = record({OWN: report(a=(50, 900)), ANNA: report(o=(50, 1))})
    second = record({ANNA: report(o=(49, 800)), OWN: report(a=(50, 1))}, own=ANNA)
    assert samples(first, second) == {ANNA: 900, OWN: 800}


@pytest.mark.parametrize(
    ("weighted", "median"),
    [([], 0), ([(3, 5)], 5), ([(1, 0), (1, 9)], 0), ([(1, 0), (1, 9), (1, 8)], 8), ([(5, 1), (2, 9), (2, 8)], 1)],
)
def test_more_than_half_must_vouch(weighted: list[tuple[int, int]], median: int) -> None:
    """With two reports of equal weight the lower one counts: a single liar wins nothing."""
    assert lower_median(weighted) == median


# -- The command -----------------------------------------------------------------------------------------


@pytest.fixture
def run(tmp_path: Path) -> RunFolder:
    run = RunFolder.create(spec.load("two-machines"), tmp_path / "run")
    names = {ANNA: "Anna", BERT: "[x](http://y) `<b>` @me"}
    reports = {member: replace(said, name=names.get(member, "")) for member, said in HEALTHY.items()}
    (run.path / NAME).write_bytes(msgspec.json.encode(record(reports)))
    return run


def test_the_page_shows_no_markup_of_others(run: RunFolder, tmp_path: Path) -> None:
    """Names are untrusted text, and the page may be published."""
    page = tmp_path / "THANKS.md"
    found = CliRunner().invoke(cli, ["thanks", str(run.path), "--json", "--out", str(page)], catch_exceptions=False)
    helpers = json.loads(found.output.splitlines()[-1])["helpers"]
    assert [each["key"][:2] for each in helpers] == ["61", "6f", "63", "62"] and helpers[0]["samples"] == 900
    text = page.read_text(encoding="utf-8")
    assert "- **Anna** (61616161): 900 samples, 188 exchanges" in text
    assert "- **`[x](http://y) '<b>' @me`** (62626262)" in text


def test_an_audit_is_remembered(run: RunFolder) -> None:
    """Verdicts of `gossip audit` in the run folder take precedence over members' reports."""
    verdicts = {ANNA: "unsound", CLEO: "sound", BERT: "unclear"}
    note_audits(run.path, [{"key": key.hex(), "verdict": said, "samples": 5_000} for key, said in verdicts.items()])
    found = CliRunner().invoke(cli, ["thanks", str(run.path)], catch_exceptions=False).output
    assert "Anna" not in found and "5,000" in found and " 500 " in found


def test_bad_folders_are_named(run: RunFolder) -> None:
    """The error says whether the file is missing or unreadable."""
    for content, why in (("{", "cannot be read"), (None, "no thanks.json there")):
        if content:
            (run.path / NAME).write_text(content)
        else:
            (run.path / NAME).unlink()
        found = CliRunner().invoke(cli, ["thanks", str(run.path)])
        assert isinstance(found.exception, SpecError) and why in str(found.exception)
