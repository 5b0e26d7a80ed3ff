"""Tests the task of the table `bytes`, and reproduces one seed of its recorded results."""

import pytest

from gossip.data.recipes import find_recipe
from gossip.data.store import load_dataset
from gossip.errors import DataError
from harness.tasks import bytes_to_accuracy


def test_replaced_fraction_converts_to_churn_per_minute() -> None:
    """Replacing a fifth of the nodes in a run of 8 s is a churn above 100 % per minute, which must be accepted."""
    setting = bytes_to_accuracy.Setting(method="gossip", split="iid", nodes=8, steps=400, replaced=0.2)
    assert setting.conditions().churn_per_min == pytest.approx(1.5)


@pytest.mark.soak
@pytest.mark.parametrize(("split", "accuracy", "megabytes"), [("iid", 0.958, 2.8), ("dirichlet(0.3)", 0.955, 3.0)])
def test_default_settings_reach_the_recorded_accuracy_and_traffic(
    split: str, accuracy: float, megabytes: float
) -> None:
    """The limits are the results that `run.py quick` has recorded, with a margin for the variation between seeds."""
    try:
        load_dataset(find_recipe("mnist"))
    except DataError:
        pytest.skip("needs the MNIST files: set GOSSIP_DATA to the folder that holds them")
    figures = bytes_to_accuracy.figures(seed=1, rate=0.1, method="gossip", split=split, nodes=8, steps=400)
    assert figures["accuracy"] > 100 * accuracy
    assert figures["MB"] < megabytes
