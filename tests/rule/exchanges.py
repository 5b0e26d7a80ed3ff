"""Test helpers that average the models of two trainers through encoded messages, without a network.

One trainer sends a part of its model (`offer`), the other averages it and answers with the update (`respond`), and the
first applies that answer (`apply`). Together these calls make an `exchange`.
"""

from typing import Any

from gossip.node.effect_stages import EffectStages, is_effect_result
from gossip.swarm.protocol.interface import events as ev
from gossip.swarm.protocol.interface.messages import Header, PayloadKind


def run_effect(trainer: Any, effect: ev.Effect) -> Any:
    """Carry out a command from the node's protocol logic on this trainer, and return the resulting event."""
    value = None
    for stage in EffectStages(trainer).chain(effect):
        value = stage.work(value)
        if is_effect_result(value):
            break
    return value


def offer(trainer: Any, share: float, moments: bool = False, projections: bool = True) -> bytes:
    """Return an encoded offer of the fraction `share` of the trainer's model."""
    effect = ev.PickBlocks(
        exchange_id=1,
        fraction=share,
        skip_in_flight=True,
        with_momentum=moments,
        bits=4,
        with_projections=projections,
        projects_momentum=True,
    )
    return run_effect(trainer, effect).body


def respond(trainer: Any, body: bytes) -> Any:
    return run_effect(trainer, ev.Respond(b"i", Header(PayloadKind.OFFER, incarnation=0, number=1, step=0), body))


def apply(trainer: Any, body: bytes) -> Any:
    return run_effect(trainer, ev.Apply(b"j", Header(PayloadKind.ANSWER, incarnation=0, number=1, step=0), body))


def exchange(offerer: Any, responder: Any, share: float, moments: bool = False) -> None:
    answer = respond(responder, offer(offerer, share, moments))
    assert isinstance(apply(offerer, answer.body), ev.Mixed)
