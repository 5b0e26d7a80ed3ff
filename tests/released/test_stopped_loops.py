"""Tests that PyTorch loops resume from an earlier release's files: large models, Opacus, and a trainer's checkpoint.

"medium" and "streamed" are model sizes (see torch_loop.py).
"""

import json
import os
import shutil
from pathlib import Path
from typing import Any

import pytest

from gossip.errors import GossipError
from tests.released.archives import expand
from tests.released.comparing import changed_values
from tests.released.readers import read_json

pytestmark = [
    pytest.mark.slow,
    pytest.mark.xdist_group("released"),
    pytest.mark.usefixtures("files", "long_loop_timeouts", "one_thread"),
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


@pytest.fixture
def sent_as_difference(monkeypatch: pytest.MonkeyPatch) -> list[bool]:
    """For each fragment of a model that is sent, whether it is a difference from the initial weights.

    Counting bytes would not tell, because a slow machine sends some fragments twice.
    """
    from gossip.swarm.transfer import differences

    flags = []
    encode = differences.encode_difference

    def encode_and_record(values: Any, bits: int, is_difference: bool) -> Any:
        flags.append(is_difference)
        return encode(values, bits, is_difference)

    monkeypatch.setattr(differences, "encode_difference", encode_and_record)
    return flags


@pytest.mark.parametrize("release", ["a4f7bdc"])
@pytest.mark.parametrize("name", ["medium", "medium-bfloat16", "streamed"])
def test_large_loop_resumes_with_its_stored_initial_weights(name: str, sent_as_difference: list[bool]) -> None:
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

    newcomer = LargeLoop(name)
    with loop.join(member) as swarm:
        assert relative_error(loop) < 1e-6
        with newcomer.join(swarm.ticket, folder="newcomer"):
            assert relative_error(newcomer) < 0.01  # the initial weights would have an error of 0.02
        loop.train(2)
        loop.save("again.pt", swarm)

    assert sent_as_difference and all(sent_as_difference)
    assert list(Path(name, "run").glob("start-*")) == [initial_weights_file]
    assert initial_weights_file.stat().st_mtime == 1e9
    expected_fields = {key: before[key] for key in ("node_key", "owner_key", "experiment")} | {
        "steps": before["steps"] + 2
    }
    assert list(changed_values(expected_fields, read_json("again.pt.member"))) == []


@pytest.mark.parametrize("release", ["a4f7bdc"])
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


@pytest.mark.parametrize("release", ["6f590ca9"])
@pytest.mark.parametrize("has_run_folder", [True, False], ids=["same-swarm", "new-swarm"])
def test_trainers_own_checkpoint_resumes_the_run(has_run_folder: bool) -> None:
    """Only the optimizer's state says how far the run was. Without the run folder, a new swarm continues from there."""
    from tests.released.torch_loop import RUN_STEPS, SAME, SAVED_STEPS, UNSAVED_STEPS, WeightedLoop

    stored_key = read_json("weighted/run/swarm.json")["key"]
    if not has_run_folder:
        shutil.rmtree("weighted/run")
    loop = WeightedLoop()
    loop.load_as_trainer("weighted/trainer.pt")
    loaded = loop.state()
    steps = SAVED_STEPS + UNSAVED_STEPS
    with loop.join(steps=RUN_STEPS, folder="weighted/run", same=SAME) as swarm:
        assert swarm.progress == pytest.approx(steps / RUN_STEPS)
        assert loop.state() == loaded
        loop.train(2)
        assert swarm.saved().steps == steps + 2
    assert (read_json("weighted/run/swarm.json")["key"] == stored_key) == has_run_folder


@pytest.mark.parametrize("release", ["6f590ca9"])
def test_resumed_loop_admits_only_newcomers_with_the_same_settings() -> None:
    """The admitted newcomer also gets the parameter outside the model."""
    from tests.released.torch_loop import SAME, WeightedLoop

    loop, newcomer = WeightedLoop(), WeightedLoop()
    with loop.join(load(loop, "weighted"), same=SAME) as swarm:
        with pytest.raises(GossipError, match="classes"):
            newcomer.join(swarm.ticket, folder="refused", same=SAME | {"classes": ["well", "ill"]})
        with newcomer.join(swarm.ticket, folder="admitted", same=SAME):
            assert newcomer.log_variance.item() == pytest.approx(loop.log_variance.item(), rel=0.05)
