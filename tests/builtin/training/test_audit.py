"""Tests audits of training steps.

The member sends its `Work`: its recent losses, its parameters and one gradient. A `Judge` recomputes some of them, and
finds the work "sound", "unsound" or "unclear". tests/sim/test_lazy_members.py audits whole swarms.
"""

from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from gossip.builtin.spec import from_table
from gossip.builtin.training.audit import Claims, Judge, Verdict
from gossip.builtin.training.building import build_experiment_model
from gossip.builtin.training.config import AuditConfig
from gossip.builtin.training.trainer import Trainer
from gossip.builtin.training.work_log import WorkLog
from gossip.codec.work import STEPS_MAX, Work, audited_parameters, decode_work, encode_work
from gossip.data.store import load_dataset
from gossip.errors import PeerError

KEY = b"\x01" * 32
OTHER_KEY = b"\x02" * 32
STEPS = 2_400
BATCH = 16
AUDIT_NUMBER = 5  # the audit's number, which selects the part of the gradient that is checked
AUDITS = 20  # a cheater must be caught within this many audits
EXPERIMENT_SETTINGS = {
    "data": {"recipe": "glyphs", "shards": 2},
    "model": {"layers": ["dense 64", "relu", "dense classes"]},
    "train": {"batch": BATCH, "learning_rate": 0.01, "warmup": 0.0, "augment": ["crop 1"]},
}
EXPERIMENT = from_table(EXPERIMENT_SETTINGS)


def make_judge(**changes: Any) -> Judge:
    dataset = load_dataset(EXPERIMENT.recipe)
    return Judge(
        EXPERIMENT, build_experiment_model(EXPERIMENT), dataset, np.random.default_rng(1), AuditConfig(**changes)
    )


@pytest.fixture(scope="module")
def judge() -> Judge:
    return make_judge()


@pytest.fixture(scope="module")
def work() -> Work:
    """The work of a member that has trained alone, with two threads; the judge uses one."""
    dataset = load_dataset(EXPERIMENT.recipe)
    shard = 1
    indices = EXPERIMENT.indices_of(shard, dataset.train_labels)
    order_seed = int.from_bytes(KEY[:4], "big")
    model = build_experiment_model(EXPERIMENT, threads=2)
    options = {"order_seed": order_seed, "shard_number": shard}
    trainer = Trainer(EXPERIMENT.train, EXPERIMENT.seed, model, dataset, indices, **options)
    assert trainer.collect_audit_evidence(AUDIT_NUMBER) == "NO_STEPS"
    for _ in range(STEPS):
        trainer.step()
    before = trainer.x.copy()
    work = trainer.collect_audit_evidence(AUDIT_NUMBER)
    assert isinstance(work, Work) and np.array_equal(trainer.x, before), "an audit changes nothing"
    return work


def audit(judge: Judge, work: Work, key: bytes = KEY, **claims: float) -> Verdict:
    return judge.judge(key, work, AUDIT_NUMBER, Claims(**({"samples": STEPS * BATCH} | claims)))  # type: ignore[arg-type]


def test_honest_work_is_sound(judge: Judge, work: Work) -> None:
    """The work is encoded and decoded first, which rounds its parameters from 32 to 24 bits."""
    body = encode_work(work)
    assert len(body) < 3 * judge.parameters + 8 * STEPS + 4 * judge.parameters
    verdict = audit(judge, decode_work(body, judge.parameters, AUDIT_NUMBER))
    assert verdict.outcome == "sound", verdict
    assert verdict.figures["gradient_cosine"] > 0.9999 and verdict.figures["loss_correlation"] > 0.5


@pytest.mark.soak
def test_work_with_deflation_is_sound() -> None:
    """The judge does not have the member's preconditioner, so the member must send its gradient before deflation."""
    experiment = from_table(EXPERIMENT_SETTINGS, {"train.optimizer": "deflated"})
    dataset = load_dataset(experiment.recipe)
    model = build_experiment_model(experiment)
    indices = experiment.indices_of(0, dataset.train_labels)
    order_seed = int.from_bytes(KEY[:4], "big")
    trainer = Trainer(experiment.train, experiment.seed, model, dataset, indices, order_seed=order_seed)
    for _ in range(STEPS):
        trainer.step()
    work = trainer.collect_audit_evidence(AUDIT_NUMBER)
    assert isinstance(work, Work)
    verdict = audit(Judge(experiment, model, dataset, np.random.default_rng(1)), work)
    assert verdict.outcome == "sound" and verdict.figures["gradient_cosine"] > 0.9999, verdict


def test_work_on_other_samples_is_unsound(judge: Judge, work: Work) -> None:
    """Copying another member's work fails, because each step's samples follow from the member's own key."""
    verdict = audit(judge, work, OTHER_KEY)
    assert verdict.outcome == "unsound" and "its gradient does not match" in verdict.why, verdict


@pytest.mark.slow
def test_invented_losses_are_detected_even_if_the_gradient_is_correct(judge: Judge, work: Work) -> None:
    """Simulates a member that computes only when it is audited. Some audits may be unclear, but none may be sound."""
    losses = np.random.default_rng(2).permutation(work.losses)
    for _ in range(AUDITS):
        verdict = audit(judge, replace(work, losses=losses))
        assert verdict.outcome != "sound", verdict
        if verdict.outcome == "unsound":
            break
    assert "did not make its steps" in verdict.why, verdict


def test_claims_that_contradict_the_work_are_unsound(judge: Judge, work: Work) -> None:
    assert audit(judge, work, samples=STEPS * BATCH + 1).outcome == "unsound"
    assert audit(judge, replace(work, shard=2)).outcome == "unsound"
    assert audit(judge, replace(work, batches=work.batches * 2)).outcome == "unsound"


def test_work_that_could_be_computed_on_demand_is_unclear(work: Work) -> None:
    """A slow answer or a restart makes the verdict "unclear", never "unsound"."""
    judge = make_judge(sampled_steps=128)  # enough to verify honest losses, at a quarter of the default cost
    speed = STEPS * BATCH / 24.0  # 10 ms per step, so the audited quarter of the steps took 6 s
    assert audit(judge, work, samples_per_s=speed, answer_s=0.4).outcome == "sound"
    late_verdict = audit(judge, work, samples_per_s=speed, answer_s=0.6)
    assert late_verdict.outcome == "unclear" and "took 0.6 s to answer" in late_verdict.why
    restarted = audit(judge, replace(work, losses=work.losses[-500:], batches=work.batches[-500:]))
    assert restarted.outcome == "unclear" and "restarted 500 steps ago" in restarted.why
    unreported_steps_verdict = audit(judge, work, samples=0, samples_per_s=1.0)
    assert unreported_steps_verdict.outcome == "unclear" and "reported only 0" in unreported_steps_verdict.why


@pytest.mark.parametrize(
    ("changes", "why"),
    [
        ({"comparable_steps_min": STEPS}, "too few to audit"),
        ({"sampled_steps": 32, "second_round_steps": 32, "genuine_sigmas": 6.0}, "match its samples poorly"),
    ],
)
def test_a_stricter_config_leaves_honest_work_unclear(work: Work, changes: dict[str, Any], why: str) -> None:
    verdict = audit(make_judge(**changes), work)
    assert verdict.outcome == "unclear" and why in verdict.why, verdict


def test_an_untrained_model_is_unsound_once_the_others_have_learned(work: Work) -> None:
    """`untrained_loss_share` is lowered here, so that the honest model counts as untrained."""
    judge = make_judge(sampled_steps=128, untrained_loss_share=0.0)
    assert audit(judge, work, others_loss=1.0).outcome == "sound"
    # The check applies once the other members' loss is below 0.4 * log(10) = 0.92.
    assert "has learnt nothing" in audit(judge, work, others_loss=0.9).why


def test_damaged_work_is_refused(judge: Judge, work: Work) -> None:
    body = encode_work(work)
    dim = judge.parameters
    broken = (body[:-1], body + b"x", b"", encode_work(replace(work, steps=len(work.losses) - 1)))
    infinite = replace(work, losses=np.full_like(work.losses, np.inf))
    for damaged_body in (*broken, encode_work(infinite)):
        with pytest.raises(PeerError):
            decode_work(damaged_body, dim, AUDIT_NUMBER)
    with pytest.raises(PeerError):
        decode_work(body, dim + 1, AUDIT_NUMBER)


def test_audit_of_a_large_model_checks_only_part_of_the_gradient() -> None:
    """Each audit checks a different part."""
    audited_ranges = [range(1_000_000)[audited_parameters(1_000_000, number)] for number in range(70)]
    assert max(map(len, audited_ranges)) <= 1 << 14
    assert len(set().union(*audited_ranges)) == 1_000_000


def test_the_log_keeps_the_latest_steps() -> None:
    log = WorkLog()
    for step in range(3 * STEPS_MAX):
        log.on_step(float(step), 1)
        assert len(log._losses) < 2 * STEPS_MAX
    losses, batches = log.latest()
    assert len(batches) == STEPS_MAX and losses[0] == 2 * STEPS_MAX and losses[-1] == 3 * STEPS_MAX - 1
