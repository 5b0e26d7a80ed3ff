"""Tests `swarm.range` and `swarm.batches` with the programs of plain_loops.py, alone and as two live members."""

import inspect
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, nullcontext, suppress
from itertools import pairwise
from pathlib import Path
from statistics import median
from types import SimpleNamespace
from typing import Any

import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: pip install 'gossip-sgd[torch]'")

from safetensors.torch import load_file  # noqa: E402

import gossip.torch  # noqa: E402
from gossip.errors import SpecError  # noqa: E402
from gossip.node.observe import read_events  # noqa: E402
from gossip.torch.plain.other_averages import OtherAverage  # noqa: E402
from gossip.torch.plain.plain_loop import _first_count  # noqa: E402
from gossip.torch.plain.saved_files import SavedFiles  # noqa: E402
from tests.torch import small_loop  # noqa: E402
from tests.torch.fork_server import ForkServer  # noqa: E402
from tests.torch.lockstep import wait_until  # noqa: E402
from tests.torch.plain import plain_loops  # noqa: E402
from tests.torch.plain.plain_loops import PEAK, STEPS, X, Y  # noqa: E402

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("torch"), pytest.mark.usefixtures("long_loop_timeouts")]
PROGRAMS = ["by_steps_saving_first", "by_steps_saving_last", "by_epochs", "without_optimizer"]

# The first member prints its ticket after 60 steps, and waits for the second one's first step. The keys are fixed,
# since they decide the shards: with 3 % of random ones, the second would begin another pass within 35 steps.
MEMBER = """
import io, json, os, sys, time
from gossip.loop import node
from gossip.torch.swarm_reference import SwarmReference
from tests.torch.plain import plain_loops
node._member_keys = lambda *_: node.KeyPair.from_secret(32 * (b"2" if os.environ["GOSSIP_JOIN"] else b"1"))
sys.stderr, batches, rates = io.StringIO(), [], []
def observe(rows, rate):
    batches.append(str(rows.tolist())), rates.append(rate), time.sleep(0.02)
    if os.environ["GOSSIP_JOIN"]:
        open("../has-joined", "w").close()
    elif len(rates) == 60:
        print(json.dumps((swarm := SwarmReference({})).ticket))
        while not (swarm.is_over or os.path.exists("../has-joined")):
            time.sleep(0.02)
try:
    getattr(plain_loops, sys.argv[1])(observe)
finally:
    said, sys.stderr = sys.stderr.getvalue(), sys.__stderr__
print(json.dumps([batches, rates, said]))
"""


def run_pair(program: str, forks: ForkServer, folder: Path) -> list[Any]:
    def start(name: str, ticket: str) -> Any:
        (folder / name).mkdir()
        variables = {"GOSSIP_JOIN": ticket, "GOSSIP_LISTEN": small_loop.LISTEN, "GOSSIP_SCALING": "none"}
        return forks.start(MEMBER, folder / name, program, **variables)

    first = start("first", "")
    second = start("second", first.read_json())
    return [
        SimpleNamespace(
            **dict(zip(("batches", "rates", "said"), process.read_json(), strict=True)),
            last=torch.load(folder / name / "last.pt"),
            final=torch.load(folder / name / "runs/torch/final.pt"),
        )
        for name, process in (("first", first), ("second", second))
    ]


def are_equal(first: dict[str, Any], second: dict[str, Any]) -> bool:
    return all(torch.equal(values, second[name]) for name, values in first.items() if values.is_floating_point())


@pytest.mark.soak_except("by_steps_saving_first", "by_epochs")
@pytest.mark.parametrize("program", PROGRAMS)
def test_two_members_share_the_run_and_save_the_common_model(program: str, forks: ForkServer, tmp_path: Path) -> None:
    assert inspect.getsource(getattr(plain_loops, program)).count("# +") + 1 <= 5  # and the import
    first, second = members = run_pair(program, forks, tmp_path)
    assert len(second.rates) > STEPS / 6 and 0.9 * STEPS < len(first.rates + second.rates) < 1.15 * STEPS
    assert second.rates[3] > PEAK / 2  # it has not warmed up again
    assert len({*first.batches[:95]} & {*second.batches[20:40]}) <= 4  # they learn of each other a moment apart
    for member in members:
        assert member.rates[-1] < PEAK / 10
        assert not any(word in member.said for word in ("schedule", "same batches", "earlier", "a copy", "Warning")), (
            member.said
        )
        for part in member.last.keys() - {"step"}:
            assert are_equal(member.last[part], first.final[part])
            (model := plain_loops.network().eval()).load_state_dict(member.last[part])
            assert (model(X).argmax(1) == Y).float().mean() > 0.9
        assert "average" not in member.last or not are_equal(member.last["average"], member.last["model"])


def test_break_gives_all_one_model_with_its_buffers_and_its_average(forks: ForkServer, tmp_path: Path) -> None:
    first, second = members = run_pair("stopping_early", forks, tmp_path)
    for part in "model", "average":
        assert all(torch.equal(values, second.last[part][name]) for name, values in first.last[part].items())
    for member in members:
        assert member.last["accuracy"] > 0.9 and "model_digest" in member.final
        assert not any(word in member.said for word in ("schedule", "buffers", "early, at", "IID", "Warning")), (
            member.said
        )
        assert len(member.rates) < STEPS and median(member.rates) == pytest.approx(PEAK)
    assert second.rates[0] == pytest.approx(PEAK, rel=0.3)  # the peer may be an epoch further


def test_loop_that_saves_if_better_ends_with_one_best_model(forks: ForkServer, tmp_path: Path) -> None:
    first, second = members = run_pair("saving_if_better", forks, tmp_path)
    assert (first.last["loss"], first.last["epoch"]) == (second.last["loss"], second.last["epoch"])
    (model := plain_loops.network().eval()).load_state_dict(best := first.last["kept"])
    assert torch.nn.functional.cross_entropy(model(X), Y).item() == pytest.approx(first.last["loss"])
    for member, folder in zip(members, (tmp_path / "first", tmp_path / "second"), strict=True):
        newest = max(folder.glob("best-*"), key=lambda path: int(path.stem.removeprefix("best-")))
        for kept in member.last["kept"], torch.load(folder / "best.pt")["model"], load_file(newest):
            assert all(torch.equal(values, kept[name]) for name, values in best.items())
        assert are_equal(member.last["final"], first.final["model"]) and not are_equal(member.last["final"], best)
    (replaced,) = tmp_path.glob("*/runs/*/own-best.pt")
    assert not are_equal(torch.load(replaced)["model"], best)


def test_only_file_of_a_loop_with_a_best_score_is_the_winners(forks: ForkServer, tmp_path: Path) -> None:
    first, second = members = run_pair("saving_one_file", forks, tmp_path)
    assert are_equal(first.last["model"], second.last["model"])
    loser = min(members, key=lambda member: member.last["score"])
    assert [member for member in members if "now holds the members' best model" in member.said] == [loser]


def test_file_of_another_process_is_not_taken_for_the_loops(tmp_path: Path) -> None:
    torch.save(torch.ones(3), tmp_path / "best-of-another-run.pt")
    files = SavedFiles()
    with (tmp_path / "own.pt").open("wb") as file:
        torch.save(torch.zeros(3), file)
    (tmp_path / "best.pt").write_bytes((tmp_path / "own.pt").read_bytes())
    assert {path.name for path in files.paths()} == {"own.pt", "best.pt"}


def test_with_block_gets_own_seeds_and_one_average_and_is_told_of_its_schedule(
    forks: ForkServer, tmp_path: Path
) -> None:
    first, second = members = run_pair("unaware", forks, tmp_path)
    assert not {*first.batches} & {*second.batches[1:]} and are_equal(first.final["model"], second.final["model"])
    assert are_equal(*(torch.load(tmp_path / name / "average") for name in ("first", "second")))
    for member in members:
        assert "compute it from swarm.progress" in member.said and "not that model: last.pt" in member.said
        assert "average" not in member.said and "same batches" not in member.said


def test_member_with_less_data_of_its_own_follows_the_schedule_to_its_end(forks: ForkServer, tmp_path: Path) -> None:
    for member in run_pair("with_own_data", forks, tmp_path):
        decay = [round(rate, 4) for rate in member.rates[len(member.rates) // 2 :]]
        assert len(member.rates) > STEPS / 4 and decay == sorted(decay, reverse=True) and decay[-1] < PEAK / 10


@pytest.mark.soak_except("by_steps_saving_first", "without_optimizer")
@pytest.mark.parametrize("program", PROGRAMS)
def test_a_single_member_trains_as_without_gossip(program: str, tmp_path: Path, monkeypatch: Any) -> None:
    def run() -> Any:
        steps: list[Any] = []
        getattr(plain_loops, program)(lambda rows, rate: steps.append((rows.tolist(), rate)))
        return steps, torch.load("last.pt")["model"]

    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("GOSSIP_LISTEN", small_loop.LISTEN)
    steps, model = run()
    no_swarm = SimpleNamespace(range=lambda *counts, **_: range(*counts), batches=lambda data: data, step=lambda: None)
    monkeypatch.setattr(plain_loops.gossip, "join", lambda *_, **__: no_swarm)
    expected_steps, expected_model = run()
    assert steps == expected_steps and are_equal(model, expected_model)


def test_break_leaves_the_swarm_and_a_resumed_loop_goes_on_at_its_count(tmp_path: Path) -> None:
    model = small_loop.network()
    optimizer = torch.optim.AdamW(model.parameters())
    swarm = small_loop.join(model, tmp_path, optimizer=optimizer, steps=50)
    for step in swarm.range(50):
        small_loop.step(model, optimizer)
        if step == 19:
            break
    swarm, counts = small_loop.join(model, tmp_path, optimizer=optimizer, steps=50), []
    for step in swarm.range(20, 50):
        small_loop.step(model, optimizer)
        counts.append(step)
    assert counts == list(range(20, 50)) and swarm.progress == 1


def test_count_of_a_resumed_loop_becomes_its_progress(tmp_path: Path) -> None:
    model = small_loop.network()
    with small_loop.join(model, tmp_path, optimizer=torch.optim.AdamW(model.parameters()), steps=50) as swarm:
        assert next(swarm.range(40, 50)) == 40 and swarm.progress == 0.8


def test_untrained_model_does_not_replace_the_weights_of_a_loop_that_is_ahead(tmp_path: Path) -> None:
    """Both members have crashed, and only the second has a checkpoint, of its weights and its count."""

    def start(name: str, weight: float, **options: Any) -> tuple[Any, Any]:
        torch.nn.init.constant_(next((model := small_loop.network()).parameters()), weight)
        optimizer = torch.optim.AdamW(model.parameters())
        return model, small_loop.join(model, tmp_path / name, optimizer=optimizer, steps=50, **options)

    _, first = start("first", 0.1)
    ticket = first.ticket
    with first, start("second", 0.1, ticket=ticket)[1]:
        pass
    _, first = start("first", 0.1)
    model, second = start("second", 0.5, ticket=ticket)
    with first, second:
        assert next(second.range(40, 50)) == 40
        assert second.progress == 0.8 and (next(model.parameters()) == 0.5).all()
        assert not list(second.folder.glob("restarted.weights"))
        deadline = time.monotonic() + 20
        while first.progress < 0.8 and time.monotonic() < deadline:
            first._sync.do_jobs(0.05)
        assert first.progress == 0.8 and list(read_events(first.folder / "events.jsonl", names=("far_behind",)))


@pytest.mark.parametrize(
    ("counts", "progress", "first"),
    [
        (range(1, 5), 0.0, 1),
        (range(1, 4), 0.25, 0),
        (range(2, 5), 0.25, 1),
        (range(2, 5), 0.4, 0),
        (range(1, 5), None, 1),
    ],
)
def test_resumed_loop_is_told_from_one_that_counts_from_one(counts: range, progress: Any, first: int) -> None:
    assert _first_count(counts, 400, progress) == first


def test_one_epoch_needs_no_range(tmp_path: Path) -> None:
    swarm = small_loop.join(small_loop.network(), tmp_path, steps=6)
    assert [small_loop.step(swarm.model, swarm.optimizer) or batch for batch in swarm.batches("abcdef")] == [*"abcdef"]
    assert swarm.is_over and swarm.saved() is None


@pytest.mark.parametrize("has_loader", [True, False])
def test_batches_are_compared_with_those_of_the_first_member(has_loader: bool, tmp_path: Path) -> None:
    """A loader's size counts, whatever the model's inputs are. Without one, these count."""

    def train(swarm: Any, batch_size: int) -> Iterator[float]:
        loader = torch.utils.data.DataLoader(range(48_000), batch_size)
        for _ in swarm.batches(loader) if has_loader else swarm.range(3_000):
            swarm.model(small_loop.X if has_loader else small_loop.X[:batch_size]).square().mean().backward()
            swarm.optimizer.step()
            time.sleep(0.01)
            yield swarm._trainer.policy.rate.swarm.batch_share

    with (
        small_loop.join(small_loop.network(), tmp_path / "first", steps=3_000) as first,
        small_loop.join(small_loop.network(), tmp_path / "second", first.ticket, steps=3_000) as second,
        closing(train(first, 16)) as first_shares,
        closing(train(second, 2)) as second_shares,
    ):
        pairs = zip(first_shares, second_shares, strict=False)
        assert next(shares for shares in pairs if min(shares) < 1) == (1, 1 / 8)


def test_mistakes_get_one_message(tmp_path: Path) -> None:
    model = small_loop.network()
    for average, message in (object(), "pass that attribute"), (model, "no trained tensors of its own"):
        with pytest.raises(SpecError, match=message):
            small_loop.join(model, tmp_path, average=average)
    with small_loop.join(model, tmp_path) as swarm:
        with pytest.raises(SpecError, match="count the epochs around it"):
            list(swarm.batches([1, 2]))
        with pytest.raises(SpecError, match="expected whole numbers"):
            swarm.range(1e4)
        with pytest.raises(SpecError, match="agree_on"):
            swarm.range(5, scheduler=torch.optim.lr_scheduler.ReduceLROnPlateau(swarm.optimizer))
        swarm.range(5)
        with pytest.raises(SpecError, match="has a loop already"):
            swarm.range(5)


# Before each step, a rank adds the sum of its weights to sums.txt.
RANK = """
import os, sys, torch, gossip.torch
from torch.optim.optimizer import register_optimizer_step_pre_hook
from tests.torch.plain import plain_loops
torch.distributed.init_process_group("gloo", store=torch.distributed.FileStore("../store", 2), rank=RANK, world_size=2)
network = plain_loops.network
class Wrapper(torch.nn.parallel.DistributedDataParallel):
    state_dict = lambda self: self.module.state_dict()
plain_loops.network = lambda: Wrapper(network())
def record(optimizer, *_):
    with open("sums.txt", "a") as sums:
        print(sum(part.double().sum().item() for part in optimizer.param_groups[0]["params"]), file=sums)
register_optimizer_step_pre_hook(record)
"""


@pytest.mark.soak_except("default")
@pytest.mark.parametrize("scaling", ["none", pytest.param("", id="default")])
def test_ranks_count_alike_and_all_save_the_common_model(scaling: str, forks: ForkServer, tmp_path: Path) -> None:
    def start(name: str, script: str, ticket: str) -> Any:
        (tmp_path / name).mkdir()
        variables = {"GOSSIP_JOIN": ticket, "GOSSIP_LISTEN": small_loop.LISTEN, "GOSSIP_SCALING": scaling}
        return forks.start(script, tmp_path / name, "by_steps_saving_first", **variables)

    first = start("first", MEMBER, "")
    ticket = first.read_json()
    ranks = [start(rank, RANK.replace("RANK", rank) + MEMBER, ticket) for rank in "01"]
    _, rates, other_rates = (process.read_json()[1] for process in (first, *ranks))
    sums, other_sums = ((tmp_path / rank / "sums.txt").read_text().split() for rank in "01")
    assert rates == other_rates and sums == other_sums
    if scaling == "none":
        assert len(rates) < STEPS * 0.7
    else:
        assert any(before == after for before, after in pairwise(sums[: len(sums) // 2])), "both hold some steps"
    final = torch.load(tmp_path / "first/runs/torch/final.pt")["model"]
    assert all(are_equal(torch.load(tmp_path / name / "last.pt")["model"], final) for name in ("first", *"01"))


@pytest.mark.parametrize("is_trained", [False, True])
def test_only_a_changing_copy_without_an_optimizer_is_taken_for_an_average(is_trained: bool) -> None:
    """Another thread may be training the copy, and reading its gradients meanwhile can crash PyTorch."""

    class Weight(torch.nn.Parameter):
        grad = property(lambda _: pytest.fail("a gradient was read"))

    class Model(torch.nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.weight = Weight(torch.zeros(3))

    model, other = Model(), Model()
    _optimizer = torch.optim.SGD(other.parameters()) if is_trained else None
    average = OtherAverage(model)
    assert not average.changed_tensors()
    other.weight.data += 1
    assert bool(average.changed_tensors()) != is_trained


@pytest.mark.soak_except("error", "save")
@pytest.mark.usefixtures("patient")
@pytest.mark.parametrize("ending", ["break", "block", "error", "save"])
def test_member_that_stops_alone_gets_the_final_model_unless_it_fails_or_means_to_return(
    ending: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gossip.loop.stop_vote.WAIT_MIN_S", 120.0)

    def stop(ticket: str) -> Any:
        swarm = small_loop.join(small_loop.network(2), tmp_path / "second", ticket)
        with suppress(KeyError), nullcontext() if ending == "break" else swarm:
            for _ in range(1) if ending == "block" else swarm.range(100):
                small_loop.step(swarm.model, swarm.optimizer)
                small_loop.step_until(lambda: swarm.members == 2, swarm)
                if ending == "error":
                    raise KeyError
                if ending == "save":
                    gossip.torch.save(tmp_path / "run.pt", swarm)
                break
        return swarm

    with ThreadPoolExecutor(1) as pool, small_loop.join(small_loop.network(), tmp_path / "first", steps=100) as first:
        small_loop.step(first.model, first.optimizer)
        second = pool.submit(stop, first.ticket)
        wait_until(lambda: second.done() or any(peer.is_spent for peer in first._node.others))
        wait_until(lambda: len(first.keys) == 1)  # its data go to the member that trains on
        small_loop.step_until(lambda: first.is_over, first)
    assert first.progress == 1 and second.result().digest == first.digest
    assert (first.digest is None) == (ending in ("error", "save"))
