"""Fine-tunes distilgpt2 with LoRA on three different texts: in a simulated swarm, pooled, or on one text alone."""

from typing import Any

import gossip.torch
from harness.cli import log_progress
from harness.grid import temporary_folder
from harness.simulation import mean_bytes_sent
from harness.tasks.fine_tuning import Learner, Task

MEMBERS = 3
EVALUATE_AT = (0, 0.05, 0.2, 0.4, 0.7)  # fractions of the run; the end is evaluated too
LINKS = {"link": "10 mbit/s", "delay_s": 0.03}
STEP_S = 0.2


class EvaluatedLearner(Learner):
    """A learner that records its held-out loss on all three texts during the run."""

    def __init__(self, task: Task, text_indices: list[int]) -> None:
        super().__init__(task, text_indices)
        self.curve: list[tuple[float, float]] = []
        self._steps = 0
        self._evaluated_steps = {round(fraction * task.steps) for fraction in EVALUATE_AT}

    def step(self, progress: float) -> float:
        if self._steps in self._evaluated_steps:
            self.evaluate()
        self._steps += 1
        return super().step(progress)

    def evaluate(self) -> float:
        loss = self.loss()
        self.curve.append((self._steps, loss))
        log_progress(f"step {self._steps}: loss {loss:.3f}")
        return loss


def train_alone(task: Task, text_indices: list[int]) -> dict[str, Any]:
    learner = EvaluatedLearner(task, text_indices)
    for step in range(task.steps):
        learner.step(step / task.steps)
    return {"loss": learner.evaluate(), "curve": learner.curve}


def train_in_swarm(task: Task) -> dict[str, Any]:
    """Return the worst member's final loss, the mean megabytes sent, and the first member's curve."""
    first = EvaluatedLearner(task, [0])
    others = [Learner(task, [number]) for number in range(1, MEMBERS)]
    # Give the simulator a dummy evaluation function, because its frequent evaluations would take longer than training.
    members = [(learner.model, learner.optimizer, learner.step, lambda: 0.0) for learner in (first, *others)]
    with temporary_folder() as folder:
        options = {"members": MEMBERS, "steps": MEMBERS * task.steps, "step_s": STEP_S, "seed": task.seed}
        run = gossip.torch.simulate(
            members.__getitem__, together=True, scaling="none", folder=folder, **options, **LINKS
        )
    loss = max(first.evaluate(), *(learner.loss() for learner in others))
    return {"loss": loss, "MB": mean_bytes_sent(run.result) / 1e6, "curve": first.curve}


def figures(seed: int, method: str, rate: float, steps: int, text: int = 0) -> dict[str, Any]:
    """Measure one run for analysis/run.py. `method` is "gossip", "pooled", or "alone" on the text with index `text`."""
    task = Task(lora=True, members=MEMBERS, steps=steps, rate=rate, seed=seed)
    if method == "gossip":
        return train_in_swarm(task)
    return train_alone(task, [text] if method == "alone" else list(range(MEMBERS)))
