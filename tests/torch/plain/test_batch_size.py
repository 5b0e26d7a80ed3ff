"""Tests that a loop's batch size is inferred from the model's inputs, and only where they show it."""

import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: pip install 'gossip-sgd[torch]'")

from gossip.torch.plain.batch_size import WATCHED_STEPS, BatchSizeWatch  # noqa: E402

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("torch")]


@pytest.mark.parametrize(
    ("steps", "expected"),
    [
        pytest.param([[16]] * 5, [16], id="equal"),
        pytest.param([[4, 4, 4]] * 5, [12], id="accumulated"),
        pytest.param([[1, 16], [16], [5], [16], [16], [16]], [16], id="trial-pass-and-short-batch"),
        pytest.param([[40 + step] for step in range(WATCHED_STEPS)] + [[40]] * 5, [], id="nodes-of-graphs"),
    ],
)
def test_size_is_reported_once_if_it_is_steady(steps: list[list[int]], expected: list[int]) -> None:
    model = torch.nn.Linear(2, 1)
    watch, sizes = BatchSizeWatch(model), []
    for batches in steps:
        for size in batches:
            model(input=torch.zeros(size, 2))
        with torch.no_grad():
            model(torch.zeros(100, 2))  # an evaluation
        sizes.append(watch.on_step())
    assert list(filter(None, sizes)) == expected and not model._forward_pre_hooks


@pytest.mark.soak
def test_compiled_model_is_compiled_once() -> None:
    graphs = []
    model = torch.nn.Linear(2, 1)
    watch = BatchSizeWatch(model)
    compiled = torch.compile(model, backend=lambda graph, _: graphs.append(graph) or graph, fullgraph=True)
    for _ in range(WATCHED_STEPS + 2):
        compiled(torch.zeros(4, 2))
        assert not watch.on_step()
    assert len(graphs) == 1
