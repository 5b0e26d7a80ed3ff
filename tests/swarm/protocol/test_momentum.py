"""Tests of when exchanges include optimizer state, and of the validation of the momentum setting.

`PickBlocks` is a node's request to its trainer to encode an offer.
"""

import random

import pytest

from gossip.swarm.protocol.exchanging.exchange import Exchanges
from gossip.swarm.protocol.exchanging.momentum import momentum_setting_error, momentum_steps_max
from gossip.swarm.protocol.interface import events as ev
from gossip.swarm.protocol.interface.messages import Header, PayloadKind
from gossip.swarm.protocol.node import Node, NodeSettings
from tests.swarm.protocol.test_node import ME, A, connect_peer, effects_of_type


@pytest.mark.parametrize(
    ("setting", "momentum", "every_steps", "expected"),
    [
        ("auto", 0.9, 4, True),
        ("auto", 0.9, 5, False),  # momentum has mostly decayed by then, so bytes are better spent on parameters
        ("auto", 0.0, 1, False),
        ("on", 0.9, 100, True),
        ("on", 0.0, 1, False),  # config validation rejects this combination, but the node must handle it too
        ("off", 0.9, 1, False),
    ],
)
def test_momentum_averaging_depends_on_setting_and_interval(
    setting: str, momentum: float, every_steps: int, expected: bool
) -> None:
    assert (every_steps <= momentum_steps_max(setting, momentum, scales_rate=True)) is expected


def test_auto_setting_averages_momentum_only_with_learning_rate_scaling() -> None:
    assert momentum_steps_max("auto", momentum=0.9) == 0 < momentum_steps_max("on", momentum=0.9)


def test_momentum_averaging_cannot_be_forced_on_optimizer_without_momentum() -> None:
    assert "train.momentum = 0" in momentum_setting_error("on", momentum=0.0)
    assert "adamw keeps moments" in momentum_setting_error("on", momentum=0.0, optimizer="adamw")
    assert not any(momentum_setting_error(*args) for args in (("auto", 0.0), ("off", 0.0), ("on", 0.9)))


@pytest.mark.parametrize(("every_steps", "expected"), [(4, True), (8, False)])
def test_momentum_is_sent_only_with_frequent_offers(every_steps: int, expected: bool) -> None:
    settings = NodeSettings(
        key=ME,
        address="m:1",
        seeds=(),
        fragments=2,  # the messages that a download of the model takes
        samples_total=1_000,
        every_steps=every_steps,
        blocks=0.1,  # the fraction of the model in each offer
        average_momentum="auto",
        scales_rate=True,
        momentum=0.9,
    )
    node = Node(settings, random.Random(1))
    node.start(0.0)
    connect_peer(node, A)
    (pick,) = effects_of_type(
        node.handle(ev.StepsDone(every_steps, samples=256, loss=0.5, step_s=0.01, longest_gap_s=0.02), 1.0),
        ev.PickBlocks,
    )
    assert pick.with_momentum is expected


@pytest.mark.parametrize("has_second_moments", [False, True])
@pytest.mark.parametrize("peer_has_second_moments", [False, True])
def test_optimizer_state_is_averaged_only_between_matching_optimizers(
    has_second_moments: bool, peer_has_second_moments: bool
) -> None:
    """Users' own PyTorch loops may use different optimizers, and older versions can average only momentum."""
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
    node = Node(settings, random.Random(1))
    node.start(0.0)
    connect_peer(node, A, has_second_moments=peer_has_second_moments)
    assert node.membership.status.has_second_moments is has_second_moments, "published in its status"
    (pick,) = effects_of_type(
        node.handle(
            ev.StepsDone(steps=4, samples=256, loss=0.5, step_s=0.01, longest_gap_s=0.02, second_moments=1.0), 1.0
        ),
        ev.PickBlocks,
    )
    offer = ev.PayloadReceived(A, Header(PayloadKind.OFFER, incarnation=0, number=7, step=4), b"blocks")
    (respond,) = effects_of_type(node.handle(offer, now=1.0), ev.Respond)
    assert pick.with_momentum is respond.with_momentum is (has_second_moments == peer_has_second_moments)


def test_exchange_event_counts_blocks_with_averaged_momentum() -> None:
    exchanges = Exchanges()
    (pick,) = exchanges.begin(A, 0.5, 1.0, 0.0, with_momentum=True)
    assert pick == ev.PickBlocks(pick.exchange_id, fraction=0.5, skip_in_flight=False, with_momentum=True, peer=A)
    exchanges.on_offer_ready(pick.exchange_id, b"body", step=4, now=0.0)
    (mixed,) = exchanges.on_mixed(ev.Mixed(pick.exchange_id, blocks=9, failed=2, momentum_mixed=6), now=1.0)
    assert (mixed.name, mixed.fields["momentum_mixed"]) == ("exchange_mixed", 6)


def test_capped_member_with_adam_makes_compact_offers_with_second_moment_means() -> None:
    sizes = {"fragments": 2, "samples_total": 1_000, "parameters": 10_000, "every_steps": 4, "blocks": 0.1}
    adam = {"has_second_moments": True, "has_own_optimizer": True, "average_momentum": "auto"}
    sizes["upload_bytes_per_s"] = 10_000  # below what this pace would send, so that bytes are scarce
    node = Node(NodeSettings(key=ME, address="m:1", seeds=(), **sizes, **adam), random.Random(1))
    node.start(0.0)
    connect_peer(node, A, has_second_moments=True)
    (pick,) = effects_of_type(
        node.handle(
            ev.StepsDone(steps=4, samples=256, loss=0.5, step_s=0.01, longest_gap_s=0.02, second_moments=0.3), 1.0
        ),
        ev.PickBlocks,
    )
    assert pick.is_compact and pick.with_square_means
