"""Tests of when exchanges include optimizer state, and of the validation of the momentum setting."""

from __future__ import annotations

import random

import pytest

from gossip.protocol.exchanging.exchange import Exchanges
from gossip.protocol.exchanging.momentum import momentum_refusal, momentum_steps_max
from gossip.protocol.interface import events as ev
from gossip.protocol.interface.messages import FEATURES, Feature, Greeting, Header, PayloadKind, Phase
from gossip.protocol.node import Node, NodeSettings
from tests.protocol.test_node import ME, A, meet, of


@pytest.mark.parametrize(
    ("setting", "momentum", "every_steps", "expected"),
    [
        ("auto", 0.9, 4, True),
        ("auto", 0.9, 5, False),  # momentum has mostly decayed by then, so bytes are better spent on parameters
        ("auto", 0.0, 1, False),
        ("on", 0.9, 100, True),
        ("on", 0.0, 1, False),  # the spec refuses it; a node that gets it all the same sends nothing
        ("off", 0.9, 1, False),
    ],
)
def test_when_momentum_is_averaged(setting: str, momentum: float, every_steps: int, wanted: bool) -> None:
    assert (every_steps <= momentum_steps_max(setting, momentum, scales_rate=True)) is wanted


def test_without_a_scaled_rate_only_the_experiment_has_momentum_averaged() -> None:
    assert momentum_steps_max("auto", 0.9) == 0 < momentum_steps_max("on", 0.9)


def test_only_momentum_that_is_demanded_and_missing_is_refused() -> None:
    assert "train.momentum = 0" in momentum_refusal("on", 0.0)
    assert "adamw keeps moments" in momentum_refusal("on", 0.0, "adamw")
    assert not any(momentum_refusal(*given) for given in (("auto", 0.0), ("off", 0.0), ("on", 0.9)))


@pytest.mark.parametrize(("every_steps", "expected"), [(4, True), (8, False)])
def test_a_node_asks_for_momentum_while_it_steps_and_not_in_the_last_rounds(every_steps: int, wanted: bool) -> None:
    """It has no use after the last step."""
    settings = NodeSettings(
        key=ME,
        address="m:1",
        seeds=(),
        fragments=2,
        samples_total=1_000,
        every_steps=every_steps,
        blocks=0.1,
        average_momentum="auto",
        scales_rate=True,
        momentum=0.9,
    )
    me = Node(settings, random.Random(1))
    me.start(0.0)
    meet(me, A)
    (pick,) = of(me.handle(ev.StepsDone(every_steps, 256, 0.5, 0.01, 0.02), 1.0), ev.PickBlocks)
    assert pick.with_momentum is wanted
    me.handle(ev.OfferReady(pick.exchange_id, None), 1.0)
    me.handle(ev.StepsDone(2 * every_steps, 1_000, 0.5, 0.01, 0.02), 2.0)
    assert me.phase == Phase.SETTLING
    picks: list[ev.PickBlocks] = []
    while not picks:
        picks = of(me.handle(ev.Tick(), me.life.settling.next_deadline()), ev.PickBlocks)
    assert not any(pick.with_momentum for pick in picks)


@pytest.mark.parametrize("has_second_moments", [False, True])
@pytest.mark.parametrize("peer_has_second_moments", [False, True])
def test_momentum_and_second_moments_never_meet(has_second_moments: bool, theirs: bool) -> None:
    """Members with loops of their own may have any optimizer, and those of earlier versions know momentum only."""
    settings = NodeSettings(
        key=ME,
        address="m:1",
        seeds=(),
        fragments=2,
        samples_total=1_000,
        every_steps=4,
        blocks=0.1,
        average_momentum="auto",
        scales_rate=True,
        momentum=0.0 if has_second_moments else 0.9,
        has_second_moments=has_second_moments,
        has_own_optimizer=True,
    )
    me = Node(settings, random.Random(1))
    me.start(0.0)
    meet(me, A, has_second_moments=theirs)
    assert me.membership.status.has_second_moments is has_second_moments, "as it tells others"
    (pick,) = of(me.handle(ev.StepsDone(4, 256, 0.5, 0.01, 0.02, second_moments=1.0), 1.0), ev.PickBlocks)
    offer = ev.PayloadReceived(A, Header(PayloadKind.OFFER, 0, 7, 4), b"blocks")
    (respond,) = of(me.handle(offer, 1.0), ev.Respond)
    assert pick.with_momentum is respond.with_momentum is (has_second_moments == theirs)


def test_an_exchange_says_how_many_blocks_gave_momentum() -> None:
    exchanges = Exchanges()
    (pick,) = exchanges.begin(A, 0.5, 1.0, 0.0, with_momentum=True)
    assert pick == ev.PickBlocks(pick.exchange_id, 0.5, False, with_momentum=True, peer=A)
    exchanges.on_offer_ready(pick.exchange_id, b"body", 4, 0.0)
    (mixed,) = exchanges.on_mixed(ev.Mixed(pick.exchange_id, blocks=9, failed=2, momentum_mixed=6), now=1.0)
    assert (mixed.name, mixed.fields["momentum_mixed"]) == ("exchange_mixed", 6)


@pytest.mark.parametrize("is_new", [False, True])
def test_nodes_of_version_0_4_get_no_projections(is_new: bool) -> None:
    settings = NodeSettings(key=ME, address="m:1", seeds=(), fragments=2, samples_total=999, every_steps=4, blocks=0.1)
    me = Node(settings, random.Random(1))
    me.start(0.0)
    meet(me, A)
    me.greetings.on_link_up(A, Greeting(features=FEATURES if is_new else FEATURES ^ 1 << Feature.PROJECTIONS))
    (pick,) = of(me.handle(ev.StepsDone(4, 256, 0.5, 0.01, 0.02), 1.0), ev.PickBlocks)
    assert pick.with_projections is is_new


@pytest.mark.parametrize("is_new", [True, False])
def test_only_peers_that_read_them_get_compact_offers_and_means_of_second_moments(is_new: bool) -> None:
    sizes = {"fragments": 2, "samples_total": 1_000, "parameters": 10_000, "every_steps": 4, "blocks": 0.1}
    adam = {"has_second_moments": True, "has_own_optimizer": True, "average_momentum": "auto"}
    me = Node(NodeSettings(key=ME, address="m:1", seeds=(), **sizes, **adam), random.Random(1))
    me.start(0.0)
    meet(me, A, has_second_moments=True)
    me.greetings.on_link_up(A, Greeting(FEATURES if is_new else (1 << Feature.ENDS_IN_PIECES) - 1))
    (pick,) = of(me.handle(ev.StepsDone(4, 256, 0.5, 0.01, 0.02), 1.0), ev.PickBlocks)
    assert pick.is_compact is pick.with_square_means is is_new
