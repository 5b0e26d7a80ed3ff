"""Tests how the update rule derives a node's settings (`Controls`) from the updates that averaging makes to its model.

Updates that keep pointing in one direction indicate non-IID data, which the rule measures as *heterogeneity*. Among the
controls, `share` is the fraction of the model to send per step, `rate` is a factor on the learning rate, and `rank` is
the number of directions in low-rank averaging. A *period* is the number of steps in which the whole model is averaged
("mixed") once, and the *budget* is the available bandwidth. Members are *distant* if their models are far apart.
"""

from dataclasses import fields
from pathlib import Path

import numpy as np
import pytest

from gossip.codec.projections import Tensor
from gossip.errors import SpecError
from gossip.kernels.blocks import BLOCK
from gossip.rule import Controls, Layout, Rule, State
from gossip.rule.candidates import Candidates
from gossip.swarm.mixing.config import PolicyConfig
from gossip.swarm.mixing.policy import ExchangePolicy

BLOCKS = 16
RULE = Rule()


def simulate_updates(
    bias: float, steps: int = 200, state: State | None = None, size: float = 1.0, every: int = 5
) -> State:
    """Return the rule's state after mixing every few steps. Updates are noise plus `bias` times a fixed direction."""
    rng = np.random.default_rng(1)
    state = state or RULE.init(Layout(BLOCKS, is_adam=True))
    state.gain = 5.0
    x, direction = rng.standard_normal((2, BLOCKS, BLOCK), np.float32)
    for step in range(steps):
        x += rng.standard_normal(x.shape, np.float32)
        RULE.step(state, x, 1)
        if step % every == 0:
            update = size * (bias * direction + rng.standard_normal(x.shape, np.float32))
            RULE.exchange(state, np.arange(BLOCKS, dtype=np.int32), update)
    return state


@pytest.mark.parametrize("progress", [0.0, 0.5, 0.99])
def test_unbiased_updates_leave_rate_and_normalisation_unchanged(progress: float) -> None:
    controls = RULE.controls(simulate_updates(0.0), progress)
    assert (controls.heterogeneity, controls.rate, controls.renormalisation) == (0.0, 1.0, 0.0)


@pytest.mark.slow
def test_controls_grow_smoothly_with_update_bias() -> None:
    controls = [RULE.controls(simulate_updates(bias / 50), 0.5) for bias in range(30)]
    for name, maximum in ("share", RULE.share_max), ("rate", RULE.adam_rate), ("renormalisation", 1.0):
        values = np.array([getattr(control, name) for control in controls]) / maximum
        assert values[0] < 0.3 and values[-1] == 1.0 and -0.01 < np.diff(values).min() <= np.diff(values).max() < 0.15


def test_heterogeneity_fades_when_updates_become_unbiased() -> None:
    assert RULE.heterogeneity(simulate_updates(0.0, state=simulate_updates(1.0))) == 0.0


def test_tiny_updates_do_not_change_heterogeneity() -> None:
    assert RULE.heterogeneity(simulate_updates(0.0, 100, simulate_updates(1.0), size=0.01)) == 1.0


def test_share_halves_after_four_times_as_many_steps() -> None:
    short, long = (RULE.controls(simulate_updates(0.0, steps), 0.5).share for steps in (200, 800))
    assert long / short == pytest.approx(0.5, rel=0.1)


def state_at_distance(distance: float, is_adam: bool = False, period: int = 5) -> State:
    state = simulate_updates(0.0, 40 * period, RULE.init(Layout(BLOCKS, is_adam=is_adam)), every=period)
    state.distance = distance
    state.run_steps = 1000
    return state


@pytest.mark.parametrize("is_adam", [False, True])
def test_distant_members_that_mix_often_get_no_outer_momentum(is_adam: bool) -> None:
    """It would make a GAN collapse on a fast link."""
    controls = RULE.controls(state_at_distance(0.9, is_adam), 0.5)
    assert (controls.outer_momentum, controls.rate) == (0.0, 1.0)


def test_outer_momentum_compensates_the_lower_rate_of_members_that_mix_rarely() -> None:
    sgd, adam = (state_at_distance(0.9, is_adam, period=60) for is_adam in (False, True))
    controls = RULE.controls(sgd, 0.9)
    assert (controls.outer_momentum, controls.rate) == pytest.approx((0.7, 0.3))
    assert RULE.controls(adam, 0.9).rate == pytest.approx(0.3**0.5)
    assert Rule(outer_momentum=0).controls(sgd, 0.9).rate == 1.0


def test_distance_that_a_raised_adam_rate_explains_is_no_separation() -> None:
    state = simulate_updates(1.0)  # non-IID, with frequent exchanges
    state.run_steps = 1000
    state.distance = 0.39
    assert (RULE.separation(state), Rule(adam_rate=1).separation(state)) == (0.0, 1.0)


@pytest.mark.parametrize(
    ("gain", "scale", "rate"), [(0.5, 1.0, 1.0), (2.5, 1.0, 2.5), (9.0, 1.0, 4.0), (9.0, 9.0, 1.0)]
)
def test_adam_gets_the_gain_with_non_iid_data_but_not_twice(gain: float, scale: float, rate: float) -> None:
    state = simulate_updates(1.0)
    state.gain, state.scale = gain, scale
    assert RULE.controls(state, 0.5).rate == rate


@pytest.mark.parametrize(("pull", "heterogeneity"), [(0.0, 0.0), (0.5, 1.0)], ids=["IID", "non-IID"])
@pytest.mark.parametrize(
    ("is_adam", "speed", "mismatch"),
    [(False, 0.25, 0.0), (False, 1.75, 0.0), (True, 1.0, 0.25)],
    ids=["slow member", "fast member", "other second moments"],
)
def test_other_step_lengths_are_not_taken_for_non_iid_data(
    is_adam: bool, speed: float, mismatch: float, pull: float, heterogeneity: float
) -> None:
    """All members move the same way, and exchanges keep making up for this member's longer or shorter steps."""
    rng = np.random.default_rng(1)
    state = RULE.init(Layout(BLOCKS, is_adam=is_adam))
    state.measured.relative_speed = speed
    x, common_step, lengths, own_direction = rng.standard_normal((4, BLOCKS, BLOCK), np.float32)
    for _ in range(100):
        own_step = speed * (1 + mismatch * lengths) * common_step + pull * own_direction
        update = common_step - own_step + rng.standard_normal(x.shape, np.float32)
        x += common_step
        RULE.exchange(state, np.arange(BLOCKS, dtype=np.int32), update)
        RULE.step(state, x, 1)
    assert RULE.heterogeneity(state) == heterogeneity


def test_member_that_drifts_faster_than_exchanges_pull_it_back_is_non_iid() -> None:
    """Its updates point against its model's change, as a fast member's do."""
    rng = np.random.default_rng(1)
    state = RULE.init(Layout(BLOCKS))
    x, drift = rng.standard_normal((2, BLOCKS, BLOCK), np.float32)
    for _ in range(40):
        x += 0.5 * drift
        RULE.exchange(state, np.arange(BLOCKS, dtype=np.int32), rng.standard_normal(x.shape, np.float32) - 0.5 * drift)
        RULE.step(state, x, 1)
    assert RULE.heterogeneity(state) == 1.0


class OwnShare(Rule):
    def controls(self, state: State, progress: float) -> Controls:
        return super().controls(state, progress)._replace(share=0.001)


@pytest.mark.parametrize("rule", [Rule(share_max=0.01), Rule(share_per_spread=0.1), OwnShare(), Rule(headroom=1)])
def test_rule_that_chooses_its_traffic_gets_no_more(rule: Rule) -> None:
    assert rule.allowed_headroom == rule.controls(simulate_updates(0.0), 0.5).rank == 1


def test_iid_members_use_all_directions_only_with_bytes_to_spare() -> None:
    state = simulate_updates(0.0, state=RULE.init(Layout(BLOCKS)))
    assert [RULE.controls(state, 0.5).rank for state.budget in (0.3, np.inf)] == [1, RULE.rank]


def test_second_moments_are_averaged_no_more_often_when_exchanges_get_very_frequent() -> None:
    shares = [RULE.controls(simulate_updates(0.0, every=every), 0.5).second_moments for every in (1, 5, 10, 20)]
    assert shares == pytest.approx([0.034, 0.17, 0.34, 0.34])


def test_outer_momentum_builds_up_gradually_while_the_rate_falls_immediately() -> None:
    state = state_at_distance(0.9, period=60)
    controls = [RULE.controls(state, periods * state.measured.period / state.run_steps) for periods in (0.5, 1.5, 3.5)]
    assert [control.outer_momentum for control in controls] == pytest.approx([0.0, 0.25, 0.5])
    assert [control.rate for control in controls] == pytest.approx([0.4] * 3)


@pytest.mark.parametrize(("period", "expected"), [(20, 0.0), (40, 0.35), (120, 0.7)])
def test_members_with_similar_models_get_outer_momentum_if_they_mix_rarely(period: int, expected: float) -> None:
    """Members that fine-tune a pretrained model are an example."""
    state = RULE.init(Layout(BLOCKS))
    x = np.ones((BLOCKS, BLOCK), np.float32)
    state.distance = 0.001
    state.run_steps = 10_000
    RULE.exchange(state, np.arange(BLOCKS, dtype=np.int32), x)
    RULE.step(state, x, period)
    assert RULE.controls(state, 0.5).outer_momentum == pytest.approx(expected)


def test_rate_is_not_lowered_in_short_or_disconnected_runs() -> None:
    short, disconnected = state_at_distance(0.9, period=60), state_at_distance(0.9, period=60)
    short.run_steps = short.measured.period
    RULE.step(disconnected, np.ones((BLOCKS, BLOCK), np.float32), 100)
    assert RULE.controls(short, 0.5).rate == RULE.controls(disconnected, 0.5).rate == 1.0


def test_distant_members_send_more_if_round_trips_are_long() -> None:
    state = state_at_distance(0.9)
    assert RULE.controls(state, 0.5).share < RULE.share_max / 5
    state.round_trip = 32
    assert RULE.controls(state, 0.5).rank == RULE.rank
    assert (
        RULE.controls(state, 0.5).share
        == RULE.controls(state_at_distance(0.9, is_adam=True), 0.5).share
        == RULE.share_max
    )


def test_small_budget_reduces_projections_and_second_moments() -> None:
    state = simulate_updates(1.0, state=RULE.init(Layout(BLOCKS, tensors=[Tensor(0, 64, 64)], is_adam=True)))
    controls = []
    for state.budget in (0.005, 0.2, 1.0, np.inf):
        controls.append(RULE.controls(state, 0.5))
    assert [control.rank for control in controls] == [0, 1, RULE.rank, RULE.rank]
    assert controls[0].second_moments < 0.01 and controls[2].second_moments == controls[3].second_moments > 0.1


@pytest.mark.parametrize(
    ("is_adam", "bias", "steps", "budget", "has_only_blocks"),
    [
        (True, 0.0, 200, 0.3, True),
        (True, 0.0, 200, 1.0, False),
        (True, 0.0, 20, 0.3, False),  # too few windows to tell
        (True, 1.0, 200, 0.3, False),
        (False, 0.0, 200, 0.3, False),
    ],
)
def test_slow_link_carries_only_blocks_for_adam_with_iid_data(
    is_adam: bool, bias: float, steps: int, budget: float, has_only_blocks: bool
) -> None:
    state = simulate_updates(bias, steps, RULE.init(Layout(BLOCKS, is_adam=is_adam)))
    state.budget = budget
    controls = RULE.controls(state, 0.5)
    assert (controls.rank == 0, controls.second_moments == 0) == (has_only_blocks, has_only_blocks)


def test_adam_gets_outer_momentum_at_a_shorter_period_than_sgd() -> None:
    adam, sgd = (RULE.controls(state_at_distance(0.0, is_adam, period=30), 0.9) for is_adam in (True, False))
    assert (adam.outer_momentum, sgd.outer_momentum) == pytest.approx((0.7, 0.175), abs=0.02)


def test_each_correction_can_be_switched_off() -> None:
    state = simulate_updates(1.0)
    plain = Rule(rank=0, adam_rate=1, annealing=0, renormalisation=False, second_moments=0)
    assert RULE.controls(state, 0.95).rate == pytest.approx(RULE.adam_rate / 5)
    controls = plain.controls(state, 0.95)
    assert (controls.rate, controls.rank, controls.renormalisation, controls.second_moments) == (1.0, 0, 0.0, 0.0)
    assert Rule(momentum_decay=0).weights(0, 0)[1] == 0.0


@pytest.mark.parametrize(
    "settings",
    [{"rank": -1}, {"share_max": 0}, {"annealing": "no"}, {"adam_rate": np.nan}, {"name": "a b"}, {"codec": "float32"}],
)
def test_invalid_setting_raises_with_its_name(settings: dict) -> None:
    with pytest.raises(SpecError, match=rf"Rule\({next(iter(settings))}=.*expected"):
        Rule(**settings)


def test_layout_masks_untrained_values() -> None:
    spans = [slice(3, 9), slice(200, 800), slice(800, 801), slice(1024, 1280)]
    expected = np.ones(6 * BLOCK, bool)
    for span in spans:
        expected[span] = False
    layout = Layout(6, spans)
    assert np.array_equal(layout.trained(slice(None)).ravel(), expected)
    values = np.ones((6, BLOCK), np.float32)
    layout.clear_untrained(np.arange(6, dtype=np.int32), values)
    assert np.array_equal(values.ravel(), expected)


def test_the_manual_gives_every_setting_with_its_default() -> None:
    page = Path(__file__).parents[2].joinpath("docs/reference/rule.md").read_text(encoding="utf-8")
    assert not [field.name for field in fields(Rule)[2:] if f"| `{field.name}` | {field.default} |" not in page]


@pytest.mark.parametrize("overrides", [{"name": "mine"}, {"controls": lambda *_: None}, {"offer": lambda *_: [1.0]}])
def test_invalid_subclass_raises_with_its_name(overrides: dict) -> None:
    with pytest.raises(SpecError, match=rf"Mine.*{next(iter(overrides))}.*expected"):
        policy = ExchangePolicy(Layout(BLOCKS), PolicyConfig(rule=type("Mine", (Rule,), overrides)()))
        policy.scores(np.ones(BLOCKS, np.float32), np.ones(BLOCKS, np.int32), Candidates(*np.zeros((3, BLOCKS), bool)))


@pytest.mark.soak
def test_example_rule_in_the_manual_trains_a_model(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    page = Path(__file__).parents[2].joinpath("docs/reference/rule.md").read_text(encoding="utf-8")
    names = {}
    monkeypatch.chdir(tmp_path)
    exec(page.split("```python")[1].split("```")[0], names)
    assert names["run"].result["accuracy_mean"] > 0.7


def test_outer_momentum_amplifies_exchange_updates_only_with_non_iid_data_or_adam() -> None:
    assert RULE.controls(state_at_distance(0.9), 0.5).repeated_share == 0.0
    assert RULE.controls(simulate_updates(1.0), 0.5).repeated_share == pytest.approx(0.3)
    assert RULE.controls(state_at_distance(0.9, is_adam=True), 0.5).repeated_share == pytest.approx(0.3)
