"""Without any option, one person's words stay private, and so do data that have had --epsilon."""

import random
import shutil
from pathlib import Path

import pytest
from click.testing import CliRunner

from gossip.builtin.privacy.gaussian import Budget
from gossip.builtin.spec.members_data import Own, begin_with, in_form
from gossip.commands.cli import cli
from gossip.errors import DataError, SpecError
from tests.builtin.privacy.patients import write_patients


def write_orders(orders_of_first: int, label_of_first: str = "") -> Path:
    """Write a table of 200 customers, of whom only the first has the courier "zebulon"."""
    draw = random.Random(5)
    rows = ["customer_id,courier,amount,label"]
    for customer in range(200):
        for _ in range(3 if customer else orders_of_first):
            courier = draw.choice(["post", "bike"]) if customer else "zebulon"
            label = label_of_first if label_of_first and not customer else draw.choice(["kept", "returned"])
            rows.append(f"c{customer:04},{courier},{draw.uniform(5, 90):.2f},{label}")
    Path("orders.csv").write_text("\n".join(rows))
    return Path("orders.csv")


@pytest.mark.parametrize("budget", [None, Budget(30)])
def test_word_of_one_detected_group_is_not_shared(budget: Budget | None) -> None:
    columns = str(begin_with(Own(data=write_orders(100), budget=budget)).recipe.columns)
    assert "bike" in columns and "zebulon" not in columns


def test_private_class_of_one_detected_group_is_refused() -> None:
    with pytest.raises(DataError, match="fewer than 5 values of customer_id: fraud"):
        begin_with(Own(data=write_orders(20, "fraud"), budget=Budget(8)))


def test_data_that_had_epsilon_need_it_or_the_option() -> None:
    recipe = begin_with(Own(data=write_patients("t.csv"), budget=Budget(8))).recipe
    for path in Path("t.csv"), Path(shutil.copy("t.csv", "copy.csv")):
        with pytest.raises(DataError, match="--without-epsilon"):
            begin_with(Own(data=path))
        with pytest.raises(DataError, match="--without-epsilon"):
            in_form(Own(data=path), recipe)
        begin_with(Own(data=path, without_epsilon=True))
    begin_with(Own(data=write_orders(3)))  # other data are not affected


@pytest.mark.parametrize("command", ["node", "train"])
def test_commands_refuse_a_forgotten_epsilon(command: str) -> None:
    begin_with(Own(data=write_patients("t.csv"), budget=Budget(8)))
    with pytest.raises(DataError, match="had --epsilon"):
        CliRunner().invoke(cli, [command, "t.csv"], catch_exceptions=False)
    with pytest.raises(SpecError, match="contradict"):
        CliRunner().invoke(cli, [command, "t.csv", "--epsilon", "8", "--without-epsilon"], catch_exceptions=False)
