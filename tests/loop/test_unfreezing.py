"""Tests that all members of a swarm start averaging a frozen parameter once one member unfreezes it.

Members average one flat vector of parameters. To add parameters to it (to change its layout), each member restarts its
networking threads and reconnects.
"""

import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from gossip.loop import joined_model
from gossip.loop.member import LoopMember
from gossip.loop.model.frozen_part import FrozenPart
from gossip.loop.model.sketches import are_near, sketch
from gossip.loop.model.user_model import UserModel
from gossip.swarm.protocol import isolation
from tests.loop.numbers import Weights, model, options

pytestmark = pytest.mark.usefixtures("long_loop_timeouts")


class Network:
    """A model of 1,400 values, whose second half is frozen at first."""

    def __init__(self) -> None:
        self.w = np.ones(1_400, np.float32)
        self.is_unfrozen = False

    def as_user_model(self, names: tuple[str, ...] = (), unfrozen: int = 0) -> UserModel:
        weights = Weights(1_400 if unfrozen else 700)
        weights.w = self.w[: weights.size]
        frozen = FrozenPart(unfrozen=unfrozen, full_mask=1, newly_trained_mask=lambda: int(self.is_unfrozen))
        return model(weights, "w 700", "frozen parameters 0", frozen=frozen, with_layout=self.as_user_model)


def step_until(condition: Callable[[], bool], *loop_members: LoopMember) -> None:
    deadline = time.perf_counter() + 120

    def train(member: LoopMember) -> None:
        while not condition():
            assert time.perf_counter() < deadline
            member.step()
            time.sleep(0.005)

    with ThreadPoolExecutor() as pool:
        list(pool.map(train, loop_members))


@pytest.mark.slow
@pytest.mark.parametrize("listen", ["tcp://127.0.0.1:0", "none"])
@pytest.mark.parametrize("unfreezing", [(0,), (1,), (0, 1)])
def test_members_reconnect_after_unfreezing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, listen: str, unfreezing: tuple[int, ...]
) -> None:
    """Covers both members unfreezing in the same step, and a member that only dials out, as behind NAT.

    `unfreezing` holds the indices of the members that unfreeze their parameters.
    """
    monkeypatch.setattr(isolation, "CUT_OFF_DELAY_S", 0.0)  # report lost connections at once, as after a slow restart
    networks = (Network(), Network())
    notices = []
    with LoopMember(
        networks[0].as_user_model(), options(tmp_path / "a", on_notice=notices.append), 10**7, "a"
    ) as first:
        peer_options = replace(options(tmp_path / "b", first.ticket), listen=listen, on_notice=notices.append)
        with LoopMember(networks[1].as_user_model(), peer_options, 0, "b") as other:
            step_until(lambda: first.members == other.members == 2, first, other)
            networks[unfreezing[0]].w[700:] += 0.01
            for number in unfreezing:
                networks[number].is_unfrozen = True
            step_until(lambda: all(abs(net.w[700:].mean() - 1.005) < 0.002 for net in networks), first, other)
            assert not notices


@pytest.mark.slow
def test_warns_when_peer_keeps_old_layout(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The peer makes no steps, so it never adopts the unfrozen parameters."""
    monkeypatch.setattr(joined_model, "LAYOUT_WAIT_S", 0.5)
    network = Network()
    with (
        LoopMember(network.as_user_model(), options(tmp_path / "a"), 10**7, "a") as first,
        LoopMember(Network().as_user_model(), options(tmp_path / "b", first.ticket), 0, "b"),
        pytest.warns(match="another member has exchanged nothing") as notices,
    ):
        network.is_unfrozen = True
        step_until(lambda: len(notices) > 0, first)


def test_a_sketch_survives_rounding_but_no_other_change() -> None:
    """Members compare frozen weights by a sketch, which is a few random projections (6 bytes here)."""
    numbers = np.random.default_rng(1).normal(0, 0.05, 1024).astype(np.float32)
    reference = sketch([numbers], 6)
    assert are_near(reference, sketch([numbers.astype(np.float16).astype(np.float32)], 6))
    for other in numbers[::-1], 1.1 * numbers, numbers + 0.01:
        assert not are_near(reference, sketch([other], 6))
