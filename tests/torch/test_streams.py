"""Tests that live members divide streams. They take turns on one thread, and wait for each other's claims."""

import itertools
import random
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: pip install 'gossip-sgd[torch]'")

from torch.utils.data import DataLoader, IterableDataset, get_worker_info  # noqa: E402

from gossip.loop.streams.reader import Reader  # noqa: E402
from gossip.torch import streams  # noqa: E402
from gossip.torch.hooks import lightning_callback  # noqa: E402
from gossip.torch.lanes import Shards  # noqa: E402
from gossip.torch.sharding import divide_loader  # noqa: E402
from tests.torch.lockstep import count_steps, wait_until  # noqa: E402
from tests.torch.small_loop import LISTEN, join, network, step  # noqa: E402

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("torch"), pytest.mark.usefixtures("long_loop_timeouts")]


class Numbers(IterableDataset):
    """Yields a range, of which each worker takes a part."""

    def __init__(self, numbers: range) -> None:
        self.numbers = numbers

    def __iter__(self) -> Iterator[int]:
        worker = get_worker_info()
        return iter(self.numbers[worker.id :: worker.num_workers] if worker else self.numbers)


@pytest.fixture
def pair(tmp_path: Path) -> Iterator[list[Any]]:
    with ExitStack() as stack:
        first = stack.enter_context(join(network(), tmp_path / "first"))
        second = stack.enter_context(join(network(), tmp_path / "second", first.ticket))
        wait_until(lambda: first.members == second.members == 2)
        yield [first, second]


def take_turns(pair: list[Any], batches: list[Iterator[Any]], turns: list[int]) -> list[list[int]]:
    """Return the samples that each member gets, if the members with the numbers `turns` draw a batch each."""
    used: list[list[int]] = [[], []]
    for number in turns:
        used[number] += map(int, next(batches[number]))
        posted = pair[number]._bulletin._fields["streams"]
        wait_until(lambda: pair[1 - number]._node.others[0].streams == posted)  # noqa: B023
    return used


@pytest.mark.soak_except("0")
@pytest.mark.parametrize("workers", [0, 2])
def test_a_slow_latecomer_gets_samples_of_its_own(pair: list[Any], workers: int) -> None:
    loaders = [DataLoader(Numbers(range(10_000)), 4, num_workers=workers) for _ in pair]
    restore = [divide_loader(loader, swarm) for loader, swarm in zip(loaders, pair, strict=True)]
    first, second = take_turns(pair, list(map(iter, loaders)), [0] * 10 + ([1] + [0] * 10) * 4)
    assert len({*first, *second}) == 4 * 54 and min(second) >= 40
    for undo in restore:
        undo()
    assert next(iter(loaders[1]))[0] == 0


def test_a_random_stream_is_not_skipped(pair: list[Any]) -> None:
    drawn = [0, 0]

    def batches(number: int) -> Iterator[list[int]]:
        generator = random.Random(number)
        for drawn[number] in itertools.count(1):
            yield [generator.randrange(10**6)]

    readers = [Reader(streams.stream_of(batches(number)), pair[number].with_bulletin) for number in range(2)]
    take_turns(pair, list(map(iter, readers)), [0] * 20 + [1, 0] * 5)
    assert drawn[0] == 25 and drawn[1] <= 5 + 2


@pytest.mark.parametrize("kind", ["loader", "dataset", "generator"])
def test_lightning_begins_behind_the_batches_that_a_peer_has_used(tmp_path: Path, kind: str) -> None:
    lightning = pytest.importorskip("lightning")
    used: list[int] = []

    class Module(lightning.LightningModule):  # type: ignore[name-defined, misc]
        def __init__(self) -> None:
            super().__init__()
            self.layers = network()

        def training_step(self, batch: Any, _: int) -> Any:
            used.append(int(batch))
            if len(used) == 3:
                raise InterruptedError

        def configure_optimizers(self) -> Any:
            return torch.optim.AdamW(self.parameters())

    numbers = Numbers(range(1000))
    data = {"loader": DataLoader(numbers, None), "dataset": numbers, "generator": (number for number in numbers)}[kind]
    with join(Module(), tmp_path / "first") as first:
        start = int(kind == "generator")  # Lightning has fetched one batch before the callback begins
        divide_loader(loader := DataLoader(Numbers(range(start, 1000)), None), first)
        taken = max(map(int, itertools.islice(loader, 20)))
        callback = lightning_callback(first.ticket, listen=LISTEN, folder=tmp_path / "second")
        trainer = lightning.Trainer(max_steps=100, callbacks=[callback], barebones=True, accelerator="cpu")
        with pytest.raises(InterruptedError):
            trainer.fit(Module(), data)
    assert min(used) > taken


def test_a_member_that_continues_alone_goes_on_in_its_stream(tmp_path: Path) -> None:
    used = []
    for _ in range(2):
        with join(network(), tmp_path, steps=100) as swarm:
            divide_loader(loader := DataLoader(Numbers(range(100)), 1), swarm)
            for batch in itertools.islice(loader, 30):
                used.append(int(batch))
                step(swarm.model, swarm.optimizer)
                count_steps(swarm)
    assert min(used[30:]) >= 14 and max(used) < 70  # it repeats its last block, which has at most 16


def test_lanes_add_no_incomplete_batches(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    shards = Shards(3, 1, lambda lane, lanes: Numbers(range(9 * lane, 9 * lane + 9)))
    monkeypatch.setattr(streams, "find_shards", lambda dataset: shards)
    with join(network(), tmp_path) as swarm:
        divide_loader(loader := DataLoader(Numbers(range(27)), 4), swarm)
        for _ in range(2):
            batches = list(loader)
            assert list(map(len, batches)) == [4] * 6 + [3] and sorted(torch.cat(batches).tolist()) == list(range(27))


def test_a_loop_of_one_epoch_takes_a_loader_without_a_length(tmp_path: Path) -> None:
    swarm = join(network(), tmp_path, steps=10)
    for _ in swarm.batches(DataLoader(Numbers(range(40)), 4)):
        step(swarm.model, swarm.optimizer)
    assert swarm.progress == 1


def test_a_generator_for_each_epoch_is_read_whole_by_a_member_alone(tmp_path: Path) -> None:
    swarm, used = join(network(), tmp_path, steps=30), []
    for _ in swarm.range(3):
        for batch in swarm.batches(number for number in range(10)):
            used.append(batch)
            step(swarm.model, swarm.optimizer)
    assert used == list(range(10)) * 3
