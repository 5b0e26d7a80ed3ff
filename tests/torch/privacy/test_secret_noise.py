"""Opacus's noise and samples do not follow the script's seed, whenever Opacus is imported or added."""

from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.torch.fork_server import ForkServer

needs_opacus = pytest.mark.skipif(not find_spec("opacus"), reason="needs Opacus")
pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("torch"), needs_opacus]

PROGRAM = """
import json, sys, torch, gossip.torch
from contextlib import ExitStack

def first_step(folder):
    torch.manual_seed(3)
    model = torch.nn.Linear(50, 1, bias=False)
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    with ExitStack() as stack:
        join = lambda: stack.enter_context(
            gossip.torch.join(model, optimizer, steps=10**6, listen="127.0.0.1:0", folder=folder)
        )
        if sys.argv[1] == "late":
            join()
        import opacus
        torch.manual_seed(3)
        data = torch.utils.data.TensorDataset(torch.arange(200.0))
        loader = torch.utils.data.DataLoader(data, 100, generator=torch.Generator().manual_seed(3))
        private_model, private_optimizer, loader = opacus.PrivacyEngine().make_private(
            module=model, optimizer=optimizer, data_loader=loader, noise_multiplier=2.0, max_grad_norm=1.0,
            noise_generator=torch.Generator().manual_seed(3) if sys.argv[1] == "early" else None,
        )
        batches = iter(loader)
        if sys.argv[1] == "early":
            join()
        (batch,) = next(batches)
        private_model(torch.zeros(len(batch), 50)).mean().backward()
        private_optimizer.step()
        return {"noise": model.weight.grad[0].tolist(), "batch": batch.tolist(), "own": torch.rand(1).item()}

print(json.dumps([first_step(sys.argv[2])]))
"""


@pytest.mark.parametrize("order", ["early", "late"])
def test_first_step_cannot_be_reproduced(order: str, forks: ForkServer, tmp_path: Path) -> None:
    (first,), (second,) = (forks.start(PROGRAM, tmp_path, order, folder).read_json() for folder in "ab")
    assert first["batch"] != second["batch"]
    assert first["noise"] != second["noise"]
    assert first["own"] == second["own"], "the program's other random numbers keep their seed"
