"""Tests that a PyTorch loop that an earlier release stopped continues from the same progress, with the same arguments.

Each stored run had two members, which made 250 and 150 of its 1,000 steps before both were killed.
"""

import json
import shutil
from pathlib import Path
from typing import Any

import pytest

from tests.released.archives import recorded_answers
from tests.released.comparing import changed_values
from tests.released.readers import answer, read_json
from tests.released.waiting import wait_until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.xdist_group("released"),
    pytest.mark.usefixtures("files", "long_loop_timeouts"),
    pytest.mark.parametrize("release", ["6c86a28d"]),
]

RUN_STEPS = 1000
# The progress at which the release continues each run of plain_loop.SCALINGS. It is above the 400 steps that were made,
# because the release extrapolated the peer's steps. A schedule has followed it, so it must not fall back.
PROGRESS = {"scaled": 0.434, "default": 0.429}
TOLERANCE = 0.005  # a member's three checkpoints were written a moment apart


@pytest.fixture(autouse=True)
def needs_torch() -> None:
    pytest.importorskip("torch")


def restart(loop: Any, source: str) -> Any:
    """Load what `source` names, and return the ticket argument of `join`. The member listens at any free port."""
    for path in Path(loop.folder, "loop.pt.member"), Path(loop.folder, "run/member.json"):
        if path.exists():
            path.write_text(json.dumps(read_json(path) | {"port": 0}))
    if source == "run-folder":
        return None
    Path(loop.folder, "run/member.json").unlink(missing_ok=True)  # only deployed programs have one
    if source == "gossip-save":
        return loop.load(f"{loop.folder}/loop.pt")
    if source == "only-own-checkpoint":
        shutil.rmtree(f"{loop.folder}/run")
    loop.load_own_checkpoint()
    return None


@pytest.mark.parametrize("name", PROGRESS)
@pytest.mark.parametrize("source", ["own-checkpoint", "only-own-checkpoint", "gossip-save", "run-folder"])
def test_stopped_loop_continues_from_the_same_progress(release: str, name: str, source: str) -> None:
    """Without its run folder, the loop starts a new swarm, which has the current default of `scaling`."""
    from tests.released.plain_loop import SCALINGS, STOPPED_STEPS, PlainLoop

    loop = PlainLoop(f"{name}/first")
    tensors = recorded_answers(release)[f"plain_loop {loop.folder}"]["state"]["tensors"]
    tolerance = 0.0
    if source == "run-folder":  # it holds only the exchanged values, and was written an exchange earlier
        tolerance = 1e-3
        tensors = [{key: value for key, value in tensors[0].items() if not key.endswith("num_batches_tracked")}]
    swarm_id = read_json(f"{loop.folder}/run/swarm.json")["swarm_id"]
    with loop.join(restart(loop, source), **SCALINGS[name]) as swarm:
        start = swarm.progress
        assert (start, swarm.total_steps) == (pytest.approx(PROGRESS[name], abs=TOLERANCE), RUN_STEPS)
        assert swarm.scales_rate == (name == "scaled" or source == "only-own-checkpoint")
        assert (swarm.saved().swarm.swarm_id == swarm_id) == (source != "only-own-checkpoint")
        assert list(changed_values(tensors, loop.state()["tensors"], tolerance)) == []
        counts = swarm.range(RUN_STEPS)
        assert next(counts) == pytest.approx(start * RUN_STEPS, abs=1)
        loop.train(10)
        wait_until(lambda: swarm.progress >= start + 9.5 / RUN_STEPS, timeout_s=30)
        assert swarm.progress == pytest.approx(start + 10 / RUN_STEPS, abs=1 / RUN_STEPS)
        assert swarm.saved().steps == STOPPED_STEPS["first"] + 10
        assert loop.scheduler.lr_lambdas[0](0) == 1 - swarm.progress


@pytest.mark.parametrize("name", PROGRESS)
def test_two_stopped_loops_count_their_earlier_steps_once(name: str) -> None:
    """Each checkpoint includes the other member's steps. Counting any member's twice would add 150 or more."""
    from tests.released.plain_loop import SCALINGS, STOPPED_STEPS, PlainLoop

    first, second = PlainLoop(f"{name}/first"), PlainLoop(f"{name}/second")
    restart(first, "own-checkpoint")
    restart(second, "own-checkpoint")
    with first.join(**SCALINGS[name]) as swarm, second.join(swarm.ticket, **SCALINGS[name]) as peer:
        wait_until(lambda: swarm.members == peer.members == 2, timeout_s=30)
        first.train(10)
        second.train(10)
        wait_until(
            lambda: min(swarm.progress, peer.progress) >= PROGRESS[name] + 10 / RUN_STEPS - TOLERANCE, timeout_s=30
        )
        assert max(swarm.progress, peer.progress) < PROGRESS[name] + 100 / RUN_STEPS
        assert peer.saved().steps == STOPPED_STEPS["second"] + 10
        assert peer.scales_rate == (name == "scaled")


def test_final_model_keeps_its_keys(release: str) -> None:
    """Programs read final.pt with `torch.load`, so a new file must have what the stored one has."""
    from tests.released.plain_loop import finish_pair

    finish_pair("pair")
    stored = recorded_answers(release)["final_model_layout final/final.pt"]
    assert list(changed_values(stored, answer("final_model_layout pair/first/final.pt"))) == []
