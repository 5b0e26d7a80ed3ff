"""Tests that PyTorch loops with a large model or with Opacus resume from an earlier release's run folder.

A member is one node of a run, and a newcomer is a node that joins and downloads the model. "medium" and "streamed" are
model sizes (see torch_loop.py).
"""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any

import pytest

from tests.released.archives import expand
from tests.released.comparing import changed_values
from tests.released.readers import read_json
from tests.released.waiting import wait_until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.xdist_group("released"),
    pytest.mark.usefixtures("files", "long_loop_timeouts", "one_thread"),
    pytest.mark.parametrize("release", ["a4f7bdc"]),
]


@pytest.fixture
def one_thread() -> None:
    """Limit PyTorch to one thread, because on busy cores OpenMP's threads mostly wait for each other."""
    pytest.importorskip("torch").set_num_threads(1)


def load(loop: Any, name: str) -> Any:
    """Return the member that is stored in the folder `name`. It will listen at any free port."""
    expand(Path(name))
    path = Path(name, "loop.pt.member")
    path.write_text(json.dumps(read_json(path) | {"port": 0}))
    return loop.load(f"{name}/loop.pt")


@pytest.mark.parametrize("name", ["medium", "medium-bfloat16", "streamed"])
def test_large_loop_resumes_with_its_stored_initial_weights(name: str) -> None:
    """A newcomer with the same initial weights needs to download only the difference from them."""
    from tests.released.torch_loop import LargeLoop

    loop, expected = LargeLoop(name), LargeLoop(name)
    expected.train(1)
    member = load(loop, name)
    before = read_json(f"{name}/loop.pt.member")
    (initial_weights_file,) = Path(name, "run").glob("start-*.weights")
    os.utime(initial_weights_file, (1e9, 1e9))  # a fixed time shows later that the file was not rewritten

    def relative_error(candidate: LargeLoop) -> float:
        reference = expected.model.weight.detach().float()
        return float((candidate.model.weight.detach() - reference).norm() / reference.norm())

    def bytes_for_newcomer(ticket: str, *, has_same_initial_weights: bool) -> int:
        newcomer = LargeLoop(name)
        if not has_same_initial_weights:
            newcomer.model.weight.detach().neg_()
        with newcomer.join(ticket, folder=f"newcomer-{has_same_initial_weights}") as newcomer_swarm:
            assert relative_error(newcomer) < 0.01  # the initial weights would have an error of 0.02
            min_bytes = newcomer.model.weight.numel() / 100  # skip any status from before the download
            wait_until(lambda: newcomer_swarm.status()[0]["bytes_received"] > min_bytes)
            return int(newcomer_swarm.status()[0]["bytes_received"])

    with loop.join(member) as swarm:
        assert relative_error(loop) < 1e-6
        delta_bytes, full_bytes = (
            bytes_for_newcomer(swarm.ticket, has_same_initial_weights=is_same) for is_same in (True, False)
        )
        loop.train(2)
        loop.save("again.pt", swarm)

    assert delta_bytes < 0.75 * full_bytes
    assert list(Path(name, "run").glob("start-*")) == [initial_weights_file]
    assert initial_weights_file.stat().st_mtime == 1e9
    expected_fields = {key: before[key] for key in ("node_key", "owner_key", "experiment")} | {
        "steps": before["steps"] + 2
    }
    assert list(changed_values(expected_fields, read_json("again.pt.member"))) == []


@pytest.mark.filterwarnings("ignore::UserWarning")  # private training with a fixed random seed warns
def test_opacus_loop_charges_privacy_budget_for_steps_made_after_last_checkpoint() -> None:
    """Only the run folder records these steps. Repeating them would exceed the privacy budget."""
    pytest.importorskip("opacus")
    from tests.released.torch_loop import PRIVATE_STEPS, SAVED_STEPS, UNSAVED_STEPS, PrivateLoop

    loop = PrivateLoop()
    remaining_steps = PRIVATE_STEPS - SAVED_STEPS - UNSAVED_STEPS
    with loop.join(load(loop, "opacus"), private_steps=PRIVATE_STEPS) as swarm:
        loop.train(remaining_steps - 1)
        assert not swarm.is_over
        loop.train(3)
        assert swarm.is_over
    assert sum(steps for _, _, steps in loop.engine.accountant.history) == remaining_steps
