"""Tests that the worked example in ALGORITHM.md agrees with the real weight compression codec.

Two nodes, i and j, average one block of 256 weights. Node i sends an "offer" with its quantised weights. Node j updates
its own weights and sends that update back as the "answer", which i subtracts.
"""

from pathlib import Path

import numpy as np
import pytest

from gossip.codec.answer import Answer
from gossip.codec.interface import Vector
from gossip.codec.lattice import LatticeCoder
from gossip.codec.offer import Offer, encode_offer
from gossip.kernels.blocks import BLOCK

PAGE = Path(__file__).parents[2].joinpath("ALGORITHM.md").read_text(encoding="utf-8")
SECTION = PAGE.partition("## The codec, by example")[2].partition("\n## ")[0]
# The largest difference between the two nodes' weights at which j can still decode the offer.
RANGE = 1.0
# The quantisation step: 4 bits give 16 levels, which span plus or minus RANGE.
SPACING = RANGE / 8


def row(label: str) -> Vector:
    """Return the numbers in the table's row that begins with `label`, padded with zeros to a block."""
    (line,) = [line for line in SECTION.splitlines() if line.startswith(f"| {label}")]
    values = np.array(line.split("|")[2:-1], np.float32)
    return np.pad(values, (0, BLOCK - values.size))


def exchange(x_i: Vector, x_j: Vector) -> tuple[Offer, Answer]:
    """Average two blocks in place, and return both messages as they were received."""
    i, j = LatticeCoder(x_i.copy()), LatticeCoder(x_j.copy())
    for coder in i, j:
        coder.ranges[:] = RANGE
        coder.on_surveyed()
    # Offer block 0 with 4 bits per weight.
    offer = j.decode_offer(i.encode_offer(i.offer(x_i, np.zeros(1, np.int32), 4, None)).body)
    applied = j.respond(x_j, offer, np.zeros(1, np.bool_))
    answer = i.decode_answer(j.encode_answer(j.answer(x_j, offer, applied, None, b"i")).body, offer.offered)
    i.apply(x_i, offer.offered, answer)
    return offer, answer


def test_table_matches_the_codec() -> None:
    # The arguments of `row` are the first words of the row labels in the page's table.
    x_i, x_j = row("`i` has"), row("`j` has")
    assert row("it rounds") == pytest.approx(np.round(x_i / SPACING))
    assert row("it computes") == pytest.approx(x_j / SPACING)
    offer, answer = exchange(x_i, x_j)
    assert row("**the offer**").tolist() == offer.symbols.tolist()
    assert row("it decodes").tolist() == row("it rounds").tolist() and not answer.failed.any()
    assert row("**the answer**").tolist() == answer.levels.tolist()
    assert row("both multiply") == pytest.approx(x_j - row("`j` has"))
    assert row("`j` ends") == pytest.approx(x_j)
    assert row("`i` ends") == pytest.approx(x_i)


def test_value_out_of_range_leaves_the_block_unchanged() -> None:
    x_i, x_j = row("`i` has"), row("`j` has")
    x_j[2] = float(SECTION.partition("third value were ")[2].partition(",")[0])
    before = np.stack([x_i, x_j])
    offer, answer = exchange(x_i, x_j)
    assert answer.failed.all() and np.array_equal([x_i, x_j], before)
    assert answer.range_codes[0] > offer.range_codes[0]


def test_block_takes_the_stated_bytes() -> None:
    offer, _ = exchange(row("`i` has"), row("`j` has"))
    size = sum(part.wire_bytes for part in encode_offer(offer, 1).parts if part.kind != "block_bitmap")
    assert f"a block takes {size} bytes" in SECTION
