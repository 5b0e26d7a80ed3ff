"""Tests which member's score counts as the best."""

import math
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Barrier
from types import SimpleNamespace

import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: pip install 'gossip-sgd[torch]'")

from gossip.torch.plain.best_model import Ranking, _scores  # noqa: E402
from gossip.torch.plain.saved_files import SavedFiles  # noqa: E402
from gossip.torch.program_variables import program_variables  # noqa: E402

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("torch")]


def winners(name: str, start: float | None, histories: Sequence[Sequence[float]], folder: Path) -> set[int]:
    """Return whom the members choose, after each has set its score to the values of its history and saved."""
    published: dict[str, dict[bytes, float]] = {}
    barrier = Barrier(len(histories), timeout=60)

    def member(number: int) -> int:
        def gather(topic: str, value: float) -> dict[bytes, float]:
            published.setdefault(topic, {})[bytes([number])] = value
            barrier.wait()
            return published[topic]

        stopper = SimpleNamespace(**{name: start})
        files = SavedFiles((ranking := Ranking()).on_save)
        for value in histories[number]:
            setattr(stopper, name, value)
            torch.save(value, folder / f"{number}.pt")
        assert len(files.paths()) == bool(histories[number])
        return ranking.winner(_scores(program_variables()), gather)[0]

    SavedFiles()  # wraps the writers before the threads can race for that
    with ThreadPoolExecutor(len(histories)) as pool:
        return set(pool.map(member, range(len(histories))))


@pytest.mark.parametrize(
    ("name", "start", "worse", "better"),
    [
        ("best_loss", math.inf, [0.9, 0.5], [0.4]),
        ("best_acc", 0.0, [], [0.4]),
        ("best_metric", None, [0.9, 0.5], [0.4]),  # only the worse member has seen that lower is better
        ("best_score", None, [-0.9, -0.5], [-0.6, -0.4]),
        ("best_loss", None, [0.5], [0.4]),
        ("best_f1", None, [0.4], [0.5]),
        ("best_loss", None, [], [0.5]),
    ],
)
def test_the_better_score_wins(
    name: str, start: float | None, worse: list[float], better: list[float], tmp_path: Path
) -> None:
    assert winners(name, start, [worse, better], tmp_path) == {1}
    assert winners(name, start, [better, worse], tmp_path) == {0}
