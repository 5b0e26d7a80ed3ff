"""Tests `gossip.torch.simulate`, which trains several copies of a user's loop (members) over a simulated network.

Small, medium and very large ("streamed") models are averaged by different code, so these three size classes are
covered. `run.moments()` returns the swarm's metrics at successive points in time.
"""

from pathlib import Path
from typing import Any

import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: pip install 'gossip-sgd[torch]'")

from gossip.errors import SpecError  # noqa: E402
from gossip.torch import simulate  # noqa: E402

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("torch"), pytest.mark.filterwarnings("error:the final")]


class MemberFactory:
    """A `make_member` argument for `simulate`. Member n trains its model to output n.

    The evaluation target is 1, the mean of three members' targets.
    """

    def __init__(self, metrics: Any = lambda loss: loss) -> None:
        self.models: list[Any] = []
        self.progress: list[float] = []
        self._metrics = metrics

    def __call__(self, number: int) -> Any:
        model = torch.nn.Linear(64, 64)
        inputs = torch.ones(1, 64)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.03)
        self.models.append(model)

        def step(progress: float) -> None:
            self.progress.append(progress)
            optimizer.zero_grad()
            (model(inputs + 0.1 * torch.randn(4, 64)) - number).square().mean().backward()
            optimizer.step()

        return model, optimizer, step, lambda: self._metrics((model(inputs) - 1).square().mean())


def run_simulation(members: Any, folder: Path, /, **options: Any) -> Any:
    return simulate(members, **{"members": 3, "steps": 300, "step_s": 0.1, "folder": folder} | options)


@pytest.fixture(params=["small", "medium", "streamed"])
def size_class(request: Any, monkeypatch: pytest.MonkeyPatch) -> str:
    if request.param != "small":
        monkeypatch.setattr(
            f"gossip.loop.model.limits.{'SMALL_MAX' if request.param == 'medium' else 'STREAMED_ABOVE'}", 0
        )
    return request.param


@pytest.mark.soak
def test_members_learn_together_and_end_with_one_model(size_class: str, tmp_path: Path) -> None:
    members = MemberFactory()
    run = run_simulation(members, tmp_path / "run", link="10 mbit/s", delay_s=0.02, scaling="none")
    first, *others = (model.weight for model in members.models)
    assert run.loss < 0.05 and run.accuracy is None and len(others) == 2
    assert all(first.allclose(weight, atol=1e-3) if size_class == "small" else first.equal(weight) for weight in others)
    assert members.progress[0] == 0.0 and members.progress[-1] > 0.9
    assert not list(run.folder.rglob("*.weights"))

    start, *_, end = run.moments()
    assert start["loss_mean"] > 5 * end["loss_mean"] and end["loss_mean"] == pytest.approx(run.loss)
    assert 10 < end["seconds"] < 14 and end["bytes_sent"] == sum(node["bytes_sent"] for node in run.nodes)
    assert {point["node"] for point in run.curves()} == {"n0", "n1", "n2"}
    assert run.curves()[-1]["loss"] == pytest.approx(run.loss, abs=0.01)


@pytest.mark.soak
def test_same_seed_reproduces_run_and_global_rng_is_unchanged(tmp_path: Path) -> None:
    state = torch.get_rng_state()
    digests = [
        run_simulation(MemberFactory(), tmp_path / f"{n}", seed=seed).result["digest"]
        for n, seed in enumerate([1, 1, 2])
    ]
    assert digests[0] == digests[1] != digests[2] and torch.get_rng_state().equal(state)


@pytest.mark.soak
def test_slow_link_limits_bytes_sent_per_second(tmp_path: Path) -> None:
    fast, slow = (run_simulation(MemberFactory(), tmp_path / link[0], link=link) for link in ("1 gbit/s", "64 kbit/s"))
    fast_rate, slow_rate = (max(n["bytes_sent"] for n in run.nodes) / run.result["seconds"] for run in (fast, slow))
    assert slow_rate <= 8_000 < fast_rate


def test_one_member_reports_its_accuracy(tmp_path: Path) -> None:
    run = run_simulation(
        MemberFactory(lambda loss: {"accuracy": 1 / (1 + loss)}), tmp_path / "run", members=1, steps=100
    )
    assert run.accuracy == pytest.approx(0.5, abs=0.02) and run.loss is None
    assert run.result["seconds"] == pytest.approx(10, abs=0.5) and run.moments()[-1]["loss_mean"] is None


@pytest.mark.parametrize("has_accuracy", [False, True])
def test_output_shows_the_loss_and_counts_steps(has_accuracy: bool, tmp_path: Path) -> None:
    members = MemberFactory(lambda loss: {"loss": loss} | ({"accuracy": 0.5} if has_accuracy else {}))
    reports = []
    run = run_simulation(members, tmp_path / "run", steps=60, on_progress=reports.append)
    last = reports[-1]
    worst = max(point["loss"] for point in run.curves()[-3:])
    assert last.loss == pytest.approx(worst) and f"worst loss {worst:.4g}" in str(last)
    assert ("accuracy 50.0%" in str(last)) == ("accuracy" in str(last)) == has_accuracy
    picture = Path(run.result["picture"]).read_text(encoding="utf-8")  # the learning curve, as SVG
    assert "steps/s" in str(last) and "steps made by the whole swarm" in picture
    assert "samples" not in "".join([*map(str, reports), picture]) and run.result["samples"] >= 60
    assert "all 60 steps have been made" in (run.folder / "events.jsonl").read_text(encoding="utf-8")


def test_deviation_messages_mention_steps_instead_of_samples(tmp_path: Path) -> None:
    """A result's "deviations" are messages that say how the run differed from its plan."""
    deviations = run_simulation(MemberFactory(), tmp_path / "run", steps=6, step_s=0.001, together=True).result[
        "deviations"
    ]
    assert deviations and all("more steps" in message and "samples" not in message for message in deviations)


def test_members_that_never_join_are_reported(tmp_path: Path) -> None:
    with pytest.warns(UserWarning, match="2 of 3 members made no step"):
        run_simulation(MemberFactory(), tmp_path / "run", steps=40, delay_s=40)


def test_members_that_share_a_model_are_refused(tmp_path: Path) -> None:
    shared_member = MemberFactory()(0)
    with pytest.raises(SpecError, match="members 0 and 1 the same parameters"):
        run_simulation(lambda number: shared_member, tmp_path / "run")


def factory_with_item(position: int, value: Any) -> Any:
    """Return a `make_member` that replaces one item of `(model, optimizer, step, evaluate)` with `value`."""
    return lambda number: tuple(value if n == position else item for n, item in enumerate(MemberFactory()(number)))


@pytest.mark.parametrize(
    ("members", "options", "message"),
    [
        (lambda number: torch.nn.Linear(1, 1), {}, r"returned Linear: expected \(model, optimizer, step, evaluate\)"),
        (factory_with_item(2, lambda: None), {}, "step must take one argument"),
        (factory_with_item(2, lambda progress: None), {}, r"has not called optimizer\.step"),
        (factory_with_item(3, lambda: {"acc": 1}), {}, "evaluate returned {'acc': 1}: expected a loss"),
        (factory_with_item(3, lambda: {"accuracy": 93}), {}, "from 0 to 1"),
        (factory_with_item(0, torch.nn.Linear(1, 1)), {}, "this optimizer has none of the parameters"),
        (MemberFactory(), {"link": "fast"}, "link='fast': expected a number and a unit"),
        (MemberFactory(), {"members": 0}, "members=0: expected a whole number"),
        (MemberFactory(), {"steps": 1e4}, "steps=10000.0: expected"),
        (MemberFactory(), {"step_s": None}, "step_s=None: expected"),
        (MemberFactory(), {"delay": 1}, "delay: unknown network setting"),
    ],
)
def test_invalid_arguments_raise_spec_error(
    members: Any, options: dict[str, Any], message: str, tmp_path: Path
) -> None:
    with pytest.raises(SpecError, match=message):
        run_simulation(members, tmp_path / "run", **options)
