"""Tests the choice of one model after the final mean, among three live members."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: pip install 'gossip-sgd[torch]'")

from gossip.loop.election import Candidate, Election  # noqa: E402
from gossip.torch import join  # noqa: E402
from tests.torch.lockstep import wait_until  # noqa: E402

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("torch"), pytest.mark.usefixtures("patient")]
WEIGHTS = torch.rand(4, 100, 100, generator=torch.Generator().manual_seed(1))  # each fills two fragments


def test_members_agree_whatever_the_winner_does(tmp_path: Path) -> None:
    def load(swarm: Any, weight: Any) -> None:
        swarm.model.weight.data.copy_(weight)

    def run(number: int) -> list[Any]:
        swarm, results = swarms[number], []

        def choose(name: str, score: float | None, load_own: Callable[[], object]) -> None:
            candidate = None if score is None else Candidate(score, load_own)
            best = swarm.elect(name, partial(Election.choose, candidate=candidate))
            results.append((best, swarm.model.weight.detach().clone()))

        with swarm:
            while not swarm.is_over:
                wait_until(lambda: swarm.members == 3 or swarm.is_over or swarm._trainer.steps < 2)
                swarm.step()
                swarm._flush_step_count()
            with swarm.mean():
                load_own = partial(load, swarm, WEIGHTS[number])
            choose("the lowest", [2.0, 1.0, None][number], load_own)
            choose("nothing", None, load_own)
            choose("an absurd one", float(number), load_own if number else partial(load, swarm, 1e6 * WEIGHTS[0]))
            load_own()
            swarm.elect("a mean", partial(Election.average, weight=[1, 3, 0][number]))
            results.append(swarm.model.weight.detach().clone())
            choose("one that goes", -float(number), load_own if number < 2 else partial(swarm._node.stop, "it fails"))
        return results

    swarms: list[Any] = []
    for number in range(3):
        model, ticket = torch.nn.Linear(100, 100, bias=False), swarms[0].ticket if swarms else ""
        model.weight.data.copy_(WEIGHTS[3])
        swarms.append(join(model, None, ticket, steps=30, listen="127.0.0.1:0", folder=tmp_path / str(number)))
    with ThreadPoolExecutor(3) as pool:
        results = list(pool.map(run, range(3)))
    for lowest, nothing, absurd, mean, _ in results:
        assert (lowest[0], nothing[0], absurd[0]) == (1.0, None, 1.0)
        assert all(torch.equal(weight, WEIGHTS[1]) for _, weight in (lowest, nothing, absurd))
        assert torch.equal(mean, results[0][3]) and torch.allclose(mean, (WEIGHTS[0] + 3 * WEIGHTS[1]) / 4, atol=1e-6)
    assert all(best == -1 and torch.equal(weight, WEIGHTS[1]) for *_, (best, weight) in results[:2])
