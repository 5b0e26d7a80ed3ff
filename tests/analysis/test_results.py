"""The scripts behind RESULTS.md: tables of measured rows, and ideas for exchanges, tried on two nodes."""

from __future__ import annotations

from pathlib import Path

import bytes_to_accuracy
import frontier
import ideas
import lab
import numpy as np
import pytest
import regions
from baselines.task import Task, task_of

from gossip.data.recipes import find_recipe
from gossip.data.store import load_dataset
from gossip.errors import DataError, SpecError
from gossip.sim.swarm import SimSwarm
from gossip.spec import parse

KEPT = Path(lab.__file__).parent / "results"
SPEC = """
[data]
shards = 2
[model]
layers = ["dense 32", "relu", "dense classes"]
[train]
learning_rate = 0.05
"""


@pytest.fixture(scope="module")
def task() -> Task:
    return task_of(parse(SPEC, Path("two.toml")))


@pytest.mark.parametrize("name", ideas.IDEAS)
def test_an_idea_moves_two_nodes_towards_each_other(name: str, task: Task) -> None:
    """Both move by the same amount, so their sum does not change. The idea returns the bytes it would send."""
    i, j = nodes = ideas.Node(task, 0, 20), ideas.Node(task, 1, 20)
    for node in nodes * 8:
        node.learner.step()
    total, apart = i.x + j.x, np.linalg.norm(i.x - j.x)
    assert 0 < ideas.IDEAS[name](i, j) < 20 * i.x.size
    assert np.abs(i.x + j.x - total).max() < 1e-5
    assert np.linalg.norm(i.x - j.x) < 0.9 * apart


def test_the_kept_rows_are_a_table_with_the_most_expensive_first() -> None:
    """All-reduce sends most. For the others the table says how many times less they sent."""
    (rows,) = frontier.worlds(frontier.read_rows([KEPT / "dirichlet.json"])).values()
    first, *others = frontier.lines(rows)
    assert first[0] == "allreduce" and first[5] == "1"
    assert int(next(line[5] for line in others if line[0] == "gossip")) > 30


def test_a_file_without_rows_is_refused_in_one_sentence(tmp_path: Path) -> None:
    path = tmp_path / "rows.json"
    path.write_text("{}", encoding="utf-8")
    with pytest.raises(SpecError, match=r"rows\.json: expected what bench/bytes_to_accuracy\.py"):
        frontier.read_rows([path])


def test_a_fifth_of_the_nodes_can_be_replaced_in_a_run_of_seconds() -> None:
    """That is more than all of them in a minute, which the simulator refused."""
    setting = bytes_to_accuracy.Setting(method="gossip", split="iid", nodes=8, steps=400, replaced=0.2)
    assert setting.conditions().churn_per_min == pytest.approx(1.5)


@pytest.mark.slow
@pytest.mark.parametrize(("split", "accuracy", "megabytes"), [("iid", 0.952, 1.4), ("dirichlet(0.3)", 0.95, 2.5)])
def test_what_nodes_decide_by_themselves_is_as_good_as_the_table_says(
    split: str, accuracy: float, megabytes: float
) -> None:
    """One seed of the headline figures of RESULTS.md, with room for what another seed would give."""
    try:
        load_dataset(find_recipe("mnist"))
    except DataError:
        pytest.skip("needs the MNIST files: set GOSSIP_DATA to the folder that holds them")
    setting = bytes_to_accuracy.Setting(method="gossip", split=split, nodes=8, steps=400)
    played = bytes_to_accuracy.play(setting, seed=1, rate=0.1)
    assert np.mean(played.accuracies) > accuracy
    assert played.bytes_per_node < megabytes * 1e6


@pytest.mark.parametrize(("near", "far"), [(7, 8), (3, 12)])
def test_other_regions_are_chosen_as_seldom_as_asked(near: int, far: int) -> None:
    """A quarter as often as by chance, however many nodes lie where. Who is alone in its region has no choice."""
    weight = regions.far_weight(0.25, near, far)
    assert far * weight / (near + far * weight) == pytest.approx(0.25 * far / (near + far))
    assert regions.far_weight(0.25, 0, far) == 1.0


def exchanges_between_regions(rule: str) -> float:
    """Their share in a swarm of eight that lie in two regions."""
    swarm = SimSwarm(1)
    swarm.is_checked = False
    region_of = {swarm.key_of(f"n{number}"): number % 2 for number in range(8)}
    names = {key.hex()[:8]: region for key, region in region_of.items()}
    with regions.rule(rule, region_of, 0.25):
        for number in range(8):
            swarm.add(f"n{number}")
    swarm.acquaint()
    swarm.run(6.0)
    partners = [
        names[fields["peer"]] != region_of[node.key] for node in swarm.alive() for fields in node.said("exchange_mixed")
    ]
    return sum(partners) / len(partners)


def test_a_rule_for_partners_changes_who_exchanges_with_whom() -> None:
    """Of seven partners four lie in the other region; "near" chooses them a quarter as often."""
    assert exchanges_between_regions("any") == pytest.approx(4 / 7, abs=0.06)
    assert exchanges_between_regions("near") == pytest.approx(1 / 7, abs=0.06)
