"""Tests that a module still loads which an earlier release pickled inside a swarm.

6f590ca9 wrote `stored/6f590ca9-module.pt` with `torch.save(Loop().model, path)`, directly after `join`. Later releases
leave their hooks out. A pickled schedule, which names `SwarmReference`, is in the files of 6c86a28d (`plain_loop`).
"""

import pytest

from tests.released.archives import STORED

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("released")]


def test_module_that_names_our_hooks_loads_and_runs() -> None:
    torch = pytest.importorskip("torch")
    from tests.released.torch_loop import Loop

    path = STORED / "6f590ca9-module.pt"
    hooks = b"gossip.torch.swarm\n_warn_on_load_state_dict", b"gossip.torch.scales\n_measure_input"
    assert all(hook in path.read_bytes() for hook in hooks)
    model, loop = torch.load(path, weights_only=False), Loop()
    model.load_state_dict(loop.model.state_dict())
    assert torch.equal(model(loop.inputs), loop.model(loop.inputs))
