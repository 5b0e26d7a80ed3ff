"""Tests that NumPy and JAX loops resume from an earlier release's files, and that its programs still simulate."""

import json
from pathlib import Path

import pytest

import gossip.arrays
from tests.released.archives import recorded_answers
from tests.released.array_loop import LOOPS, simulate
from tests.released.comparing import assert_keys, changed_values
from tests.released.readers import read_json

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("released")]


@pytest.mark.usefixtures("files", "long_loop_timeouts")
@pytest.mark.parametrize("release", ["dfcc36a8"])
@pytest.mark.parametrize("library", LOOPS)
def test_saved_loop_resumes_as_the_same_member(release: str, library: str) -> None:
    """A newcomer is admitted only if its leaves and settings are described as the release described them."""
    pytest.importorskip(library)
    path = f"{library}/loop.npz"
    before = read_json(f"{path}.member")
    Path(f"{path}.member").write_text(json.dumps(before | {"port": 0}))
    loop, newcomer = LOOPS[library](), LOOPS[library]()
    with loop.join(loop.load(path)) as swarm:
        assert loop.state() == recorded_answers(release)[f"{library}_loop {path}"]["state"]
        with newcomer.join(swarm.ticket, folder="newcomer"):
            assert newcomer.state()["weight"][1] == pytest.approx(loop.state()["weight"][1], abs=0.02)
        loop.train(5)
        gossip.arrays.save("again.npz", swarm)
    expected = {key: before[key] for key in ("node_key", "owner_key", "experiment")} | {"steps": before["steps"] + 5}
    assert list(changed_values(expected, read_json("again.npz.member"))) == []


def test_program_simulates_its_own_numpy_loops(tmp_path: Path) -> None:
    run = simulate(str(tmp_path / "run"))
    assert_keys("arrays-simulate", {"result": run.result, "curves": run.curves(), "moments": run.moments()})
    assert run.loss < 0.5  # an untrained model has about 3
    assert [node["exchanges"] > 0 for node in run.nodes] == [True, True]
