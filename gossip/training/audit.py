"""Judges what a member shows of its work, by doing some of it again.

Which samples a step takes follows from the member's key, its shard and the samples before. So anybody who has the data
can compute two things that the member must have computed:

    the gradient   of its last step's batch, at the parameters that it shows. Both must agree but for rounding.
    the losses     of steps that it claims, drawn at random after it has told the losses of thousands. Some batches are
                   harder than others, for any model that has learnt something. So what it told rises and falls with
                   what we compute, although its model was another one at that time.

A member that only works while it is audited passes the first test, and fails the second.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple

import numpy as np
from numpy.typing import NDArray

from gossip.codec.work import STEPS_MAX, Work, shown_of
from gossip.data.sampler import Sampler
from gossip.data.store import Dataset
from gossip.models.interface import FlatModel
from gossip.spec import Experiment
from gossip.training.batches import Batches
from gossip.training.trainer import Trainer

DRAWN, DRAWN_IN_DOUBT = 512, 1_536  # steps whose losses are computed again
RECENT = 1 / 4  # of the member's steps, the latest, from which these are drawn; up to half of them where they are few
ENOUGH = 300  # with fewer, chance may decide
TREND_STEPS = 33  # a told loss is compared with the mean of so many around it: the model was getting better
LEVEL = 4.0  # steps count whose loss was at most so many times the present one, or as much below it
# At a high learning rate a model changes so much from step to step that which batch is hard says little: then honest
# losses hardly correlate either. So we train the member's model on for some steps, and look how well its losses before
# and after that correlate. Below TELLING nobody is accused. In 1,200 audits of honest members, in runs of which some
# were close to diverging, told losses once did only .2 times as well as expected, and otherwise at least .35 times. So
# what to expect is measured again before anybody is accused.
OWN_STEPS, TELLING, CHECKED_AGAIN = 40, 0.4, 3
GENUINE_SHARE, INVENTED_SHARE = 1 / 2, 1 / 5
# Standard deviations of a correlation by chance. Audits can be repeated, so one alone need not find a liar.
CHANCE_INVENTED, CHANCE_GENUINE = 3.0, 4.0
PARTS, BUSY = 4, 0.5  # in time: where some part has this correlation, and a later one none, the member may have idled
# A forward pass takes a third of a step. Who answers so late that it could have made a quarter of them is not believed.
IN_TIME = 1 / 12  # of the time that the steps took
AHEAD_S, STEPS_AHEAD = 60.0, 100  # by which its work may be ahead of what it has told the swarm
COSINE_LEAST, LENGTH_MOST = 0.97, 1.25  # honest ones differ by rounding: by less than 1e-4
NOTHING = 1e-5  # of the whole gradient: what is shown of it may be too little to compare
# Of the loss of a guess: a member whose loss is above the first, for a quarter of its steps, although the others' are
# below the second, replaces its model by something else.
IGNORANT, LEARNT = 0.75, 0.4
SMALL_LOSS = 1e-4  # a mean loss below this leaves a gradient of rounding errors


Found = Literal["sound", "unsound", "unclear"]


@dataclass(frozen=True, slots=True)
class Verdict:
    """sound: the member has done what it claims. unsound: it has not. unclear: too little is known yet.

    why: for a person; "" if sound. figures: what was measured, for --json.
    """

    found: Found
    why: str = ""
    figures: dict[str, Any] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Claims:
    """What a member had told the swarm before it was audited, and how the audit went.

    samples: that it has trained on. samples_per_s: its speed; 0 if unknown. answer_s: how long it took to show its
    work. progress: of the run, 0 to 1. others_loss: the median of what the others tell of theirs; inf if unknown.
    """

    samples: int = 0
    samples_per_s: float = 0.0
    answer_s: float = 0.0
    progress: float = 0.0
    others_loss: float = math.inf


class Judge:
    """Does members' steps again, on the data set that all of them share."""

    def __init__(
        self, experiment: Experiment, model: FlatModel, dataset: Dataset, rng: np.random.Generator | None = None
    ) -> None:
        """rng: draws the steps; nobody who is judged may know it."""
        self.learning_rate = 0.0  # at the schedule's peak, where the owner has raised it
        self._experiment, self._model, self._dataset = experiment, model, dataset
        self._rng = rng or np.random.default_rng()
        self._gradient = np.zeros(model.dim, np.float32)

    @property
    def parameters(self) -> int:
        """Of the model."""
        return self._model.dim

    def judge(self, key: bytes, work: Work, number: int, claims: Claims) -> Verdict:
        """key: the member's. number: of the audit, by which it chose what to show."""
        figures: dict[str, Any] = {"steps": work.steps, "samples": work.samples, "steps_shown": len(work.losses)}
        if why := self._contradiction(work, claims):
            return Verdict("unsound", why, figures)
        steps = _Steps(self._experiment, self._dataset, key, work)
        cosine, length, loss = self._compare_gradient(steps, work, number)
        figures |= {"gradient_cosine": round(cosine, 5), "gradient_length": round(length, 5), "loss": round(loss, 5)}
        if loss > SMALL_LOSS and not (cosine >= COSINE_LEAST and 1 / LENGTH_MOST <= length <= LENGTH_MOST):
            why = f"its gradient is not the one of its samples: their cosine is {cosine:.2f}, expected 1.00"
            return Verdict("unsound", why, figures)
        found, why = self._judge_losses(steps, work, claims, figures)
        if found == "sound" and (why := _doubt(work, claims)):
            found = "unclear"
        return Verdict(found, why, figures)

    def _contradiction(self, work: Work, claims: Claims) -> str:
        """What cannot be so, whoever tells it; "" for nothing."""
        sizes = work.batches
        if work.samples < claims.samples:
            return f"it claims {claims.samples:,} samples, and shows the work on {work.samples:,}"
        if not len(sizes) or sizes.min() < 1 or sizes.max() > self._experiment.train.batch_max:
            return "it shows batches of a size that this experiment does not have"
        if work.shard >= self._experiment.data.shards:
            return f"it claims to train on shard {work.shard}, which does not exist"
        if int(sizes.sum(dtype=np.int64)) > work.samples:
            return "it shows more samples than it claims"
        return ""

    def _compare_gradient(self, steps: _Steps, work: Work, number: int) -> tuple[float, float, float]:
        """(cosine, relative length, loss) of the gradient that the member shows, and of ours."""
        loss = self._model.loss_and_grad(work.x, *steps.batch(len(work.losses) - 1), self._gradient)
        ours, theirs = self._gradient[shown_of(self._model.dim, number)].astype(np.float64), work.gradient
        lengths = float(np.linalg.norm(ours)), float(np.linalg.norm(theirs.astype(np.float64)))
        if lengths[0] <= NOTHING * float(np.linalg.norm(self._gradient)):
            return 1.0, 1.0, loss  # a part of the model that learns nothing from these samples
        if not lengths[1]:
            return 0.0, 0.0, loss
        return float(ours @ theirs) / math.prod(lengths), lengths[1] / lengths[0], loss

    def _judge_losses(self, steps: _Steps, work: Work, claims: Claims, figures: dict[str, Any]) -> tuple[Found, str]:
        """Compare told losses with ours. Returns a verdict and why. figures: what is measured is added."""
        trend = _smoothed(work.losses)
        recent = np.arange(len(trend)) >= len(trend) - _latest(work)
        alike = recent & (trend <= LEVEL * trend[-1]) & (trend >= trend[-1] / LEVEL)
        if alike.sum() < ENOUGH:
            return "unclear", f"it has made {work.steps:,} steps, too few to tell; try again later"
        if alike.sum() < recent.sum() / 2:
            return "unclear", "its loss has changed too much in its latest steps; try again later"
        found = self._compare(steps, work, alike, DRAWN, claims.progress)
        if not found.is_genuine:
            found = self._compare(steps, work, alike, DRAWN_IN_DOUBT, claims.progress)
        figures |= {
            "steps_computed": len(found.drawn),
            "loss_correlation": round(found.correlation, 3),
            "loss_correlation_expected": round(found.expected, 3),
        }
        loss = min(float(found.ours.mean()), float(np.median(work.losses[recent])))
        if loss > self._ignorant(claims.others_loss):
            return "unsound", f"its model has learnt nothing: a loss of {loss:.2f}, others {claims.others_loss:.2f}"
        if found.is_invented and all(
            found._replace(expected=self._expected(steps, work, found, claims.progress)).is_invented
            for _ in range(CHECKED_AGAIN)
        ):
            return "unsound", "the losses that it tells are not those of its samples: it did not make its steps"
        if not found.is_genuine:
            return "unclear", "its losses fit its samples too little, perhaps by chance; try again later"
        if idle := found.idle_part():
            since, until = (f"{work.steps - len(trend) + step:,}" for step in idle)
            return "unclear", f"it may not have made the steps from about {since} to {until}"
        return "sound", ""

    def _compare(self, steps: _Steps, work: Work, among: NDArray[np.bool_], most: int, progress: float) -> _Comparison:
        """Compute the losses of at most so many steps among these."""
        drawn = np.sort(self._rng.permutation(np.flatnonzero(among))[:most])
        told = work.losses[drawn] / (_smoothed(work.losses)[drawn] + 1e-30)
        found = _Comparison(drawn, told, self._losses(steps, drawn, work.x), 0.0)
        return found._replace(expected=self._expected(steps, work, found, progress))

    def _expected(self, steps: _Steps, work: Work, found: _Comparison, progress: float) -> float:
        """How well losses of models that are some steps apart correlate."""
        return _rank_correlation(found.ours, self._losses(steps, found.drawn, self._trained_on(work, progress)))

    def _ignorant(self, others_loss: float) -> float:
        """The loss above which a model cannot come of steps and exchanges; inf if that cannot be said.

        Unlike data may be harder for one member than for all others.
        """
        guessing = math.log(len(self._experiment.recipe.classes))
        is_clear = self._experiment.partition.kind == "iid" and others_loss < LEARNT * guessing
        return IGNORANT * guessing if is_clear else math.inf

    def _losses(self, steps: _Steps, drawn: NDArray[np.int64], x: NDArray[np.float32]) -> NDArray[np.float64]:
        return np.array([self._model.evaluate(x, *steps.batch(index)).loss for index in drawn.tolist()])

    def _trained_on(self, work: Work, progress: float) -> NDArray[np.float32]:
        """The member's parameters after some more steps, at the run's learning rate."""
        experiment, dataset = self._experiment, self._dataset
        indices = experiment.indices_of(work.shard, dataset.train_labels)
        order = int(self._rng.integers(2**32))
        trainer = Trainer(experiment.train, experiment.seed, self._model, dataset, indices, order_seed=order)
        trainer.x[: work.x.size] = work.x
        trainer.learning_rate = max(trainer.learning_rate, self.learning_rate)
        trainer.set_progress(progress * (1 - RECENT / 2), 0.0)
        for _ in range(OWN_STEPS):
            trainer.step()
        return trainer.x[: work.x.size]


class _Comparison(NamedTuple):
    """drawn: int64[n], which steps, by their place in the list. told, ours: their losses; the told ones by the trend.

    expected: how well these would correlate if the member had made the steps.
    """

    drawn: NDArray[np.int64]
    told: NDArray[Any]
    ours: NDArray[np.float64]
    expected: float

    @property
    def correlation(self) -> float:
        return _rank_correlation(self.told, self.ours)

    @property
    def is_genuine(self) -> bool:
        chance = CHANCE_GENUINE / math.sqrt(len(self.drawn))
        return self.correlation >= max(GENUINE_SHARE * self.expected, chance)

    @property
    def is_invented(self) -> bool:
        most = self.correlation + CHANCE_INVENTED / math.sqrt(len(self.drawn))
        return self.expected >= TELLING and most < INVENTED_SHARE * self.expected

    def idle_part(self) -> tuple[int, int] | None:
        """(first, last) step of a part whose losses are like invented ones, though earlier ones are not."""
        was_busy = False
        for part in np.array_split(np.arange(len(self.drawn)), PARTS):
            correlation = _rank_correlation(self.told[part], self.ours[part])
            if was_busy and correlation < 0.0:
                return int(self.drawn[part[0]]), int(self.drawn[part[-1]])
            was_busy |= correlation > BUSY
        return None


class _Steps:
    """The batches of a member's latest steps, drawn as it draws them."""

    def __init__(self, experiment: Experiment, dataset: Dataset, key: bytes, work: Work) -> None:
        order_seed, train = int.from_bytes(key[:4], "big"), experiment.train
        indices = experiment.indices_of(work.shard, dataset.train_labels)
        self._batches = Batches(dataset, indices, train.batch_max, order_seed, train.augmentation)
        self._sizes = work.batches.tolist()
        dealt = np.cumsum(work.batches[::-1], dtype=np.int64)[::-1]  # from the beginning of each step until now
        self._epochs, self._positions = (each.tolist() for each in np.divmod(work.samples - dealt, len(indices)))
        self._first = work.steps - len(self._sizes)

    def batch(self, index: int) -> tuple[NDArray[np.uint8], NDArray[np.uint16]]:
        """(images, labels) of a step, by its place in the list; valid until the next call."""
        sampler = self._batches.sampler
        assert isinstance(sampler, Sampler)
        if sampler.epoch == self._epochs[index]:
            sampler.position = self._positions[index]
        else:
            sampler.restore({"epoch": self._epochs[index], "position": self._positions[index]})
        return self._batches.next(self._sizes[index], self._first + index)


def _latest(work: Work) -> int:
    """How many of the member's steps are judged, whether it shows them or not."""
    return max(int(work.steps * RECENT), min(work.steps // 2, DRAWN))


def _doubt(work: Work, claims: Claims) -> str:
    """Why somebody who makes steps only when asked could have shown the same, or ""."""
    shown = min(STEPS_MAX, _latest(work))
    if len(work.losses) < shown:
        return f"it was started again {len(work.losses):,} steps ago, and cannot show earlier ones; try again later"
    if not claims.samples_per_s:
        return ""
    took_s = float(work.batches[-shown:].sum(dtype=np.int64)) / claims.samples_per_s
    if claims.answer_s > IN_TIME * took_s:
        return f"it took {claims.answer_s:.1f} s to answer, for the steps of {took_s:.1f} s; try again later"
    if work.samples > claims.samples + AHEAD_S * claims.samples_per_s + STEPS_AHEAD * int(work.batches[-1]):
        return f"it shows the work on {work.samples:,} samples, and has told the swarm of {claims.samples:,}"
    return ""


def _smoothed(losses: NDArray[np.float32]) -> NDArray[np.float64]:
    """The mean of the losses around each, float64[n]; of fewer at both ends."""
    window = np.ones(min(TREND_STEPS, len(losses)))
    counts = np.convolve(np.ones(len(losses)), window, "same")
    return np.convolve(losses.astype(np.float64), window, "same") / counts


def _rank_correlation(told: NDArray[Any], ours: NDArray[Any]) -> float:
    """Spearman's: a few samples that are learnt last must not outweigh all others."""
    ranks = np.array([np.argsort(np.argsort(each, kind="stable"), kind="stable") for each in (told, ours)], np.float64)
    centred = ranks - ranks.mean(1, keepdims=True)
    return float(centred[0] @ centred[1] / (centred[0] @ centred[0]))  # both have the same ranks
