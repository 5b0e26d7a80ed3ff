"""Tests that a search's trials run alone, and that the members then train with the same values."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

import gossip.arrays
from gossip.commands.programs import searches
from gossip.loop.callbacks.swarm_handle import SwarmHandle
from gossip.loop.model.mismatch import ModelMismatchError


def trainer_after_search(**values: Any) -> SimpleNamespace:
    ours, theirs = SwarmHandle(), object()
    handler = SimpleNamespace(callbacks=[ours, theirs])
    arguments = SimpleNamespace(output_dir="out", learning_rate=0.1, seed=1)
    trainer = SimpleNamespace(args=arguments, callback_handler=handler, model_init=None, optimizer=None)

    def trial() -> list[Any]:
        vars(arguments).update(values)
        return handler.callbacks

    assert searches.run_trial(trainer, {"seed": 1, "layers": 2}, trial) == [theirs]
    assert handler.callbacks == [ours, theirs]
    return trainer


@pytest.mark.slow
@pytest.mark.parametrize("swarms_rate", [0.25, "0.25"])
def test_newcomer_takes_the_swarms_values_if_they_have_the_right_type(
    swarms_rate: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def join(name: str, ticket: str, same: dict[str, Any]) -> Any:
        options = {"steps": 100, "listen": "127.0.0.1:0", "folder": tmp_path / name, "same": same}
        return gossip.arrays.join(np.zeros(8, "float32"), ticket, **options)

    monkeypatch.setattr(searches, "_searched", {})
    trainer = trainer_after_search(learning_rate=0.5)
    same = searches.searched_values(trainer)
    assert same == {"learning_rate": 0.5, "seed": 1}
    with join("first", "", {"learning_rate": swarms_rate, "seed": 1, "output_dir": "elsewhere"}) as first:

        def train() -> dict[str, Any]:
            with join("second", first.ticket, same):
                return vars(trainer.args)

        if isinstance(swarms_rate, str):
            with pytest.raises(ModelMismatchError, match="learning_rate"):
                searches.train_with_common_values(trainer, same, train)
        else:
            expected = {"output_dir": "out", "learning_rate": 0.25, "seed": 1}
            assert searches.train_with_common_values(trainer, same, train) == expected
