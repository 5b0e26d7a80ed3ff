"""Tests that contributors are credited from other members' reports, and that false claims earn nothing.

Each member signs a report on its peers' work. A report is weighted by the number of exchanges that our node, OWN, made
with its author. The credit is the weighted median of the reports. A report's `helpers` are (key, name, exchanges,
samples, seconds), and a record's `words` are (author, report) pairs.
"""

import json
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest
from click.testing import CliRunner

from gossip.builtin import spec
from gossip.builtin.runs.folder import create_folder
from gossip.commands.cli import cli
from gossip.errors import SpecError
from gossip.node.folder import RunFolder
from gossip.swarm.identity.owner import SwarmName
from gossip.swarm.protocol.interface.messages import Thanks
from gossip.swarm.thanks.audits import append_audits
from gossip.swarm.thanks.record import NAME, Record, Signer
from gossip.swarm.thanks.weighting import Work, lower_median, rank_contributors

SWARM = SwarmName(b"spechash", b"swarm--1")
OWN, ANNA, BERT, CLEO, LIAR, FRIEND = (letter * 32 for letter in (b"o", b"a", b"b", b"c", b"l", b"f"))
HUGE = 2**50


def report(name: str = "", **work: tuple[int, int]) -> Thanks:
    """Build a report. Each keyword is the first letter of a member's key, with (exchanges, samples) as its value."""
    helpers = ((letter.encode() * 32, "", exchanges, samples, 60) for letter, (exchanges, samples) in work.items())
    return Thanks(name, tuple(helpers))


def record(reports: dict[bytes, Thanks], own: bytes = OWN) -> Record:
    signed = tuple((member, Signer(member, member, SWARM).sign(thanks)) for member, thanks in reports.items())
    return Record(key=own, spec_hash=SWARM.spec_hash, swarm_id=SWARM.swarm_id, words=signed)


def samples(*records: Record, unsound: tuple[bytes, ...] = ()) -> dict[bytes, int]:
    return {contributor.key: contributor.work.samples for contributor in rank_contributors(records, unsound)}


HONEST_REPORTS = {
    OWN: report(a=(90, 900), b=(100, 500), c=(80, 700)),
    ANNA: report("Anna", o=(90, 800), b=(99, 510), c=(80, 720)),
    BERT: report("Bert", o=(95, 810), a=(98, 920), c=(81, 710)),
}


def test_credit_comes_from_reports_of_other_members() -> None:
    """Cleo left without sending a report, but appears in the reports of the others."""
    contributors = rank_contributors([record(HONEST_REPORTS)])
    assert [(contributor.key, contributor.name, contributor.work.samples) for contributor in contributors] == [
        (ANNA, "Anna", 900),
        (OWN, "", 810),
        (CLEO, "", 710),
        (BERT, "Bert", 500),
    ]
    assert contributors[0].work == Work(90 + 98, 900, 60)  # Anna's exchanges with our node and with Bert
    assert [contributor.is_own for contributor in contributors] == [
        False,
        True,
        False,
        False,
    ]


def test_colluding_new_keys_gain_no_credit() -> None:
    """Ten new keys report huge numbers for each other. Only the work that our node observed counts."""
    colluders = {bytes([number]) * 32: number for number in range(10)}
    inflated_report = Thanks("", tuple((key, "", HUGE, HUGE, HUGE) for key in (*colluders, FRIEND)))
    own_report = replace(
        HONEST_REPORTS[OWN], helpers=(*HONEST_REPORTS[OWN].helpers, *((key, "", 2, 7, 1) for key in colluders))
    )
    credit = samples(record(HONEST_REPORTS | dict.fromkeys(colluders, inflated_report) | {OWN: own_report}))
    assert credit.items() >= samples(record(HONEST_REPORTS)).items()
    assert all(credit[key] <= 7 for key in colluders) and FRIEND not in credit


def test_single_established_liar_cannot_change_credit() -> None:
    """The liar can neither raise its own or a friend's credit, nor lower credit that others confirm."""
    own_report = replace(HONEST_REPORTS[OWN], helpers=(*HONEST_REPORTS[OWN].helpers, (LIAR, "", 100, 300, 60)))
    lies = report(l=(HUGE, HUGE), f=(HUGE, HUGE), b=(HUGE, HUGE), a=(0, 0))
    credit = samples(record(HONEST_REPORTS | {OWN: own_report, LIAR: lies}))
    assert FRIEND not in credit and credit[LIAR] == 300 and credit[BERT] <= 510 and credit[ANNA] == 900


def test_altered_or_replayed_report_is_ignored() -> None:
    """A signature is valid only for one member in one run."""
    honest = record(HONEST_REPORTS)
    forged = tuple((key, replace(thanks, name="Eve") if key == BERT else thanks) for key, thanks in honest.words)
    names = {
        contributor.key: contributor.name
        for contributor in rank_contributors([msgspec.structs.replace(honest, words=forged)])
    }
    assert names[BERT] == "" and names[ANNA] == "Anna"
    assert not rank_contributors([msgspec.structs.replace(honest, swarm_id=b"swarm--2")])


def test_member_that_failed_audit_gets_no_credit() -> None:
    """The audit overrides what the other members report about Anna."""
    assert ANNA not in samples(record(HONEST_REPORTS), unsound=(ANNA,))


def test_own_nodes_credit_each_other() -> None:
    """This is the case of `gossip train`, where all nodes are local."""
    first = record({OWN: report(a=(50, 900)), ANNA: report(o=(50, 1))})
    second = record({ANNA: report(o=(49, 800)), OWN: report(a=(50, 1))}, own=ANNA)
    assert samples(first, second) == {ANNA: 900, OWN: 800}


@pytest.mark.parametrize(
    ("weighted", "median"),
    [([], 0), ([(3, 5)], 5), ([(1, 0), (1, 9)], 0), ([(1, 0), (1, 9), (1, 8)], 8), ([(5, 1), (2, 9), (2, 8)], 1)],
)
def test_lower_median_needs_majority_of_weight(weighted: list[tuple[int, int]], median: int) -> None:
    """With two reports of equal weight the lower value counts, so a single liar cannot raise the result."""
    assert lower_median(weighted) == median


# -- The command -----------------------------------------------------------------------------------------


@pytest.fixture
def run(tmp_path: Path) -> RunFolder:
    run = create_folder(spec.load("two-machines"), tmp_path / "run")
    names = {ANNA: "Anna", BERT: "[x](http://y) `<b>` @me"}
    reports = {member: replace(thanks, name=names.get(member, "")) for member, thanks in HONEST_REPORTS.items()}
    (run.path / NAME).write_bytes(msgspec.json.encode(record(reports)))
    return run


def test_thanks_page_escapes_markup_in_names(run: RunFolder, tmp_path: Path) -> None:
    """Names are untrusted text, and the page may be published."""
    page = tmp_path / "THANKS.md"
    result = CliRunner().invoke(cli, ["thanks", str(run.path), "--json", "--out", str(page)], catch_exceptions=False)
    helpers = json.loads(result.output.splitlines()[-1])["helpers"]
    assert [contributor["key"][:2] for contributor in helpers] == ["61", "6f", "63", "62"]  # Anna, our node, Cleo, Bert
    assert helpers[0]["samples"] == 900
    text = page.read_text(encoding="utf-8")
    assert "- **Anna** (61616161): 900 samples, 188 exchanges" in text
    assert "- **`[x](http://y) '<b>' @me`** (62626262)" in text


def test_stored_audit_overrides_reports(run: RunFolder) -> None:
    """Verdicts of `gossip audit` in the run folder take precedence over members' reports."""
    verdicts = {ANNA: "unsound", CLEO: "sound", BERT: "unclear"}
    append_audits(
        run.path, [{"key": key.hex(), "verdict": verdict, "samples": 5_000} for key, verdict in verdicts.items()]
    )
    output = CliRunner().invoke(cli, ["thanks", str(run.path)], catch_exceptions=False).output
    assert "Anna" not in output and "5,000" in output and " 500 " in output


def test_missing_or_corrupt_record_raises(run: RunFolder) -> None:
    """The error says whether the file is missing or unreadable."""
    for content, expected_error in (("{", "cannot be read"), (None, "no thanks.json there")):
        if content:
            (run.path / NAME).write_text(content)
        else:
            (run.path / NAME).unlink()
        result = CliRunner().invoke(cli, ["thanks", str(run.path)])
        assert isinstance(result.exception, SpecError) and expected_error in str(result.exception)
