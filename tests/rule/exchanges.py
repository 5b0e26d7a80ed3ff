"""Whole exchanges between two trainers, as bytes, without a node or a network."""

from __future__ import annotations

from typing import Any

from gossip.protocol.interface import events as ev
from gossip.protocol.interface.messages import Header, PayloadKind
from gossip.training.effect_stages import EffectStages, is_effect_result


def run_effect(trainer: Any, effect: ev.Effect) -> Any:
    value = None
    for stage in EffectStages(trainer).chain(effect):
        value = stage.work(value)
        if is_effect_result(value):
            break
    return value


def offer(trainer: Any, share: float, moments: bool = False, projections: bool = True) -> bytes:
    return run_effect(trainer, ev.PickBlocks(1, share, True, moments, 4, projections, True)).body


def respond(trainer: Any, body: bytes) -> Any:
    return run_effect(trainer, ev.Respond(b"i", Header(PayloadKind.OFFER, 0, 1, 0), body))


def apply(trainer: Any, body: bytes) -> Any:
    return run_effect(trainer, ev.Apply(b"j", Header(PayloadKind.ANSWER, 0, 1, 0), body))


def exchange(offerer: Any, responder: Any, share: float, moments: bool = False) -> None:
    answer = respond(responder, offer(offerer, share, moments))
    assert isinstance(apply(offerer, answer.body), ev.Mixed)
