"""Whatever is pickled or copied inside the `with` block is free of gossip. Skipped without PyTorch."""

import copy
import io
import pickle
from pathlib import Path
from typing import Any

import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: pip install 'gossip-sgd[torch]'")

from gossip.torch.renormalisation import Renormalisation  # noqa: E402
from tests.torch.small_loop import X, join, step  # noqa: E402

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("torch")]
nn = torch.nn


class WholeSgd(torch.optim.SGD):
    """Pickles all its attributes, as some third-party optimizers do. PyTorch's own leave their hooks out."""

    def __getstate__(self) -> dict[str, Any]:
        return {name: value for name, value in vars(self).items() if name != "step"}


class UnpicklerWithoutGossip(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        assert module.partition(".")[0] != "gossip", f"{module}.{name}"
        return super().find_class(module, name)


def pickled(objects: Any) -> Any:
    return UnpicklerWithoutGossip(io.BytesIO(pickle.dumps(objects))).load()


def saved(objects: Any) -> Any:
    file = io.BytesIO()
    torch.save(objects, file)
    assert b"gossip" not in file.getvalue()
    return torch.load(io.BytesIO(file.getvalue()), weights_only=False)


def users_hook(*_: Any) -> None:
    pass


def hook_tables(*owners: Any) -> list[dict[int, Any]]:
    return [table for owner in owners for name, table in vars(owner).items() if "hooks" in name and table]


@pytest.mark.parametrize("optimizer_class", [torch.optim.Adam, WholeSgd])
def test_copies_have_only_the_users_hooks_and_classes(tmp_path: Path, optimizer_class: Any) -> None:
    """The input hooks exist only before the first forward pass, and renormalisation only after a step."""
    model = nn.Sequential(nn.Linear(8, 4), nn.BatchNorm1d(4), nn.Linear(4, 1))
    optimizer = optimizer_class(model.parameters(), 0.01)
    plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer)
    handle = model.register_forward_pre_hook(users_hook)
    with join(model, tmp_path, optimizer=optimizer) as swarm:
        swarm.agree_on(plateau)
        for steps in range(2):
            for duplicate in pickled, saved, copy.deepcopy:
                new_model, new_optimizer, new_plateau = duplicate((model, optimizer, plateau))
                assert hook_tables(*new_model.modules(), new_optimizer) == [{handle.id: users_hook}]
                assert type(new_model[1]) is nn.BatchNorm1d and "_gossip_state" not in vars(new_model[1])
                assert type(new_plateau) is torch.optim.lr_scheduler.ReduceLROnPlateau
                step(new_model, new_optimizer)
                new_plateau.step(1.0)
                assert swarm._trainer.steps == steps
            step(model, optimizer)
            Renormalisation(model, announces=lambda: False).set_strength(1.0)
        assert torch.equal(saved(model).eval()(X), model.eval()(X))
        handle.remove()
    assert not hook_tables(*model.modules(), optimizer)
    assert not vars(model._load_state_dict_post_hooks) and not vars(optimizer._optimizer_step_pre_hooks)


def test_saved_swarm_has_no_ticket_and_follows_the_swarm_that_was_joined_last(tmp_path: Path) -> None:
    import gossip.torch

    def join_alone(name: str, steps: int) -> Any:
        return gossip.torch.join(nn.Linear(2, 1), None, steps=steps, listen="tcp://127.0.0.1:0", folder=tmp_path / name)

    with join_alone("first", 10) as swarm:
        torch.save({"swarm": swarm}, tmp_path / "saved.pt")
        assert copy.deepcopy(swarm) is swarm and swarm.ticket.encode() not in (tmp_path / "saved.pt").read_bytes()
    loaded = torch.load(tmp_path / "saved.pt")["swarm"]
    with join_alone("second", 20):
        assert loaded.total_steps == 20
