"""Tests that the README stays short, the manual's index is complete, and the generated reference is up to date."""

import re

import code_reference
import generate
import pytest
from word_count import CHECKOUT, handwritten_words

from gossip.builtin.spec.experiment import TOP_LEVEL
from gossip.swarm.protocol.exchanging.config import PaceConfig

README_WORDS_MAX = 1_400
MANUAL_WORDS_MAX = 12_000


def test_the_readme_is_short() -> None:
    assert handwritten_words((CHECKOUT / "README.md").read_text(encoding="utf-8")) <= README_WORDS_MAX


def test_the_manual_is_short_enough_to_finish() -> None:
    """What only some readers need belongs in docs/reference/."""
    pages = [*CHECKOUT.glob("docs/*.md"), *CHECKOUT.glob("docs/tutorials/*.md")]
    assert sum(handwritten_words(page.read_text(encoding="utf-8")) for page in pages) <= MANUAL_WORDS_MAX


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("# Title\n| a | 5 % |\n|---|---|", 3),
        ("```\ngossip demo --json\n```", 3),
        ("<!-- generated: a -->\nno\n<!-- end -->\nyes\n<!-- generated: b -->\nno\n<!-- end -->", 1),
        ("<!-- generated: a -->\nnever closed\n<!-- generated: b -->\nno\n<!-- end -->", 4),
    ],
)
def test_code_counts_but_generated_blocks_and_punctuation_do_not(text: str, words: int) -> None:
    assert handwritten_words(text) == words


def test_the_index_lists_every_page() -> None:
    docs = CHECKOUT / "docs"
    listed = re.findall(r"^- \[.+?\]\((.+?)\)", (docs / "index.md").read_text(encoding="utf-8"), re.MULTILINE)
    assert {page.relative_to(docs).as_posix() for page in docs.rglob("*.md")} - set(listed) == {"index.md"}


@pytest.mark.parametrize("name", generate.PAGES)
def test_the_committed_reference_is_current(name: str) -> None:
    committed = (generate.FOLDER / f"{name}.md").read_text(encoding="utf-8")
    assert committed.splitlines() == generate.page(name).splitlines(), "run `make reference` to regenerate it"


def test_key_table_reports_key_without_description() -> None:
    with pytest.raises(ValueError, match=r"differ in seed$"):
        generate.key_table("name: A name.\nowner: A key.", TOP_LEVEL, {})


def test_config_field_is_described_by_comment_above_or_beside_it() -> None:
    comments = {name: comment for name, _, comment in code_reference.fields_of(PaceConfig)}
    assert comments["`blocks_min`"] and comments["`memory`"] and not comments["`blocks_max`"]
