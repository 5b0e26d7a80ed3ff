"""Tests runs in which several members train one model, each on its own local images or table."""

import functools
from pathlib import Path

import pytest
from gate import Gate
from node_inputs import Start
from own_pictures import draw

from gossip.builtin.models.portable import read
from gossip.builtin.spec import load
from harness.live.processes import GossipProcess
from tests.builtin.privacy.patients import write_patients

pytestmark = pytest.mark.slow


@pytest.fixture
def start_member(start_node: Start, gate: Gate, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Start:
    """A function that starts a node behind the gate. Prepared data and privacy ledgers stay in the test's folder."""
    monkeypatch.setenv("GOSSIP_CACHE", str(tmp_path / "cache"))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    return functools.partial(start_node, "--json", prefix=gate.prefix)


def limit_steps(start: Start, founder: GossipProcess, steps: int) -> None:
    """Limit the run to `steps` of all members together, so that its learning rate follows steps instead of time."""
    batch = load(founder.run / "spec.toml").train.batch
    start("set", f"samples={steps * batch}", "--run", founder.run, "--json").result(60.0)


@pytest.mark.soak
def test_members_with_different_classes_learn_one_model(
    start_member: Start, start: Start, gate: Gate, tmp_path: Path
) -> None:
    """The model learns all four classes, although members spell them differently and one has no class subfolders."""
    draw(tmp_path / "one", {"red": 40, "green": 40})
    draw(
        tmp_path / "two",
        {"green": 20, "blue": 40, "grey": 5},
        names={"green": "Greens", "blue": "BLUE", "grey": "brown"},
        seed=2,
    )
    (draw(tmp_path / "three", {"grey": 40}, seed=3) / "grey").rename(tmp_path / "greys")
    founder = start_member("one", "--classes", "blue,grey", "--time", "1 h", name="first")
    founder.wait_for_text("training begins as soon as somebody joins", 60.0)
    joiners = [
        start_member("--join", founder.ticket(), folder, "--share", "5%", name=folder) for folder in ("two", "greys")
    ]
    gate.wait_for([founder, *joiners])
    # This node has no data of its own. It trains on the samples that the two joiners share.
    helper = start_member("--join", founder.ticket(), name="helper")
    gate.wait_for([helper])
    # Members with different classes agree only once the learning rate has decayed, so the run stops near its end.
    limit_steps(start, founder, 2_500)
    gate.train([founder, *joiners, helper], 600)
    for node in (founder, *joiners, helper):
        node.wait_for("status", 60.0, lambda event: event["step"] > 100 and event["members"] == 4)
    swarm = start("status", founder.run, "--json").result(60.0)["swarm"]
    # During the run, each member evaluates its own copy of the model. At the end, all evaluate the averaged model.
    assert (swarm["accuracy_of"], swarm["absent_classes"]) == ("own_copies", [])
    assert start("stop", "--run", founder.run, "--json").result(60.0)["missing"] == []
    results = [node.result(60.0) for node in (founder, *joiners, helper)]
    assert "left out, since the swarm does not have their class: 5 (brown)" in joiners[0].out.read_text()
    # "untested" holds the classes for which no held-out samples were evaluated.
    for result in results:
        assert result["outcome"] == "finished"
        assert {*result["by_class"]} == {"red", "green", "blue", "grey"}
        assert (result["accuracy_of"], result["untested"]) == ("common_model", {})
        assert result["accuracy"] == results[0]["accuracy"] > 0.85
    new_images = tmp_path / "again"
    prediction = start("predict", tmp_path / "greys", draw(new_images, {"red": 1}) / "red" / "IMG_0.png", "--json")
    assert prediction.result(30.0)["class"] == "red", "this member never had a red image"


def test_members_with_different_table_layouts_train_together(
    start_member: Start, start: Start, gate: Gate, tmp_path: Path
) -> None:
    """The second table has another column order, another separator, and an extra column."""
    offset = {"ill": 20, "well": 0}
    rows = [(f"{number % 7}.5", f"{10 + number % 5}", ("ill", "well")[number % 2]) for number in range(80)]
    first = [f"{age},{int(pressure) + offset[label]},{label}" for age, pressure, label in rows]
    second = [
        f"{label};{number};{int(pressure) + offset[label]},0;{age}"
        for number, (age, pressure, label) in enumerate(rows)
    ]
    (tmp_path / "one.csv").write_text("\n".join(["age,pressure,state", *first]))
    (tmp_path / "two.csv").write_text("\n".join(["State;shoe size;Pressure;Age", *second]))
    founder = start_member("one.csv", "--label", "state", "--time", "1 h", name="first")
    member = start_member("--join", founder.ticket(), "two.csv", name="second")
    gate.wait_for([founder, member])
    limit_steps(start, founder, 600)
    gate.train([founder, member], 250)
    gate.open()
    results = [node.result(100.0) for node in (founder, member)]
    assert all(result["accuracy"] == 1.0 for result in results)
    first_model, second_model = (read(node.run / "model.safetensors") for node in (founder, member))
    assert first_model.calibration == second_model.calibration
    assert results[0]["log_loss"] == results[1]["log_loss"] < 0.3 and results[0]["auc"] == 1.0
    (tmp_path / "three.csv").write_text("\n".join(["age,pressure,state", *first[:50]]))
    for table, is_whole in ("three.csv", True), ("two.csv", False):
        evaluation = start("eval", founder.run / "model.safetensors", "--data-dir", table, "--json").result(60.0)
        assert (evaluation["samples"] == 50) == is_whole and evaluation["samples"] <= 50


def test_private_member_trains_with_another(start_member: Start, start: Start, gate: Gate, tmp_path: Path) -> None:
    """A member with differential privacy evaluates on its real rows, which it never shares.

    No assertion depends on the random privacy noise.
    """
    first_table, second_table = (write_patients(str(tmp_path / f"{n}.csv"), seed=n) for n in (1, 2))
    founder = start_member(first_table, "--time", "10 min", name="first")
    member = start_member("--join", founder.ticket(), second_table, "--epsilon", "8", name="second")
    gate.train([founder, member], 100)
    start("stop", "--run", founder.run, "--json").result(60.0)
    founder_result, private_result = (node.result(60.0) for node in (founder, member))
    assert (private_result["epsilon"], private_result["delta"], "epsilon" in founder_result) == (8, 1e-6, False)
    assert "with epsilon 8 and delta 1e-06" in " ".join(member.out.read_text().split())
    # "looked_at" is the number of evaluated samples.
    assert founder_result["looked_at"] < 160, "the evaluation must use only the held-out fifth of the first node's rows"
    evaluation = start("eval", member.run, "--json").result(60.0)
    assert evaluation["accuracy"] == pytest.approx(private_result["own_accuracy"])
    assert evaluation["samples"] < 160
