"""Live members whose models are not small, streamed or copied: joining, the mean, coming back, the end, and limits."""

from __future__ import annotations

import shutil
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: pip install 'gossip-sgd[torch]'")

from gossip.codec import Float32  # noqa: E402
from gossip.errors import GossipError  # noqa: E402
from gossip.rule import Rule  # noqa: E402
from gossip.torch import join  # noqa: E402

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("torch"), pytest.mark.usefixtures("patient_loops")]
MODEL_BYTES = 4 * 2**20


class Member:
    """Its data move every weight in a direction of its own."""

    def __init__(self, folder: Path, seed: int, dtype: Any) -> None:
        torch.manual_seed(seed)
        self.model, self.folder = torch.nn.Linear(1024, 1024, bias=False, dtype=dtype), folder
        self.optimizer, self.start = torch.optim.Adam(self.model.parameters(), 1e-5), self.x
        torch.manual_seed(ord(folder.name))
        self.model.weight.grad = torch.randn_like(self.model.weight)

    @property
    def x(self) -> Any:
        return self.model.weight.detach().float().clone()

    def join(self, ticket: str = "", **more: Any) -> Member:
        self.swarm = join(self.model, self.optimizer, ticket, listen="tcp://127.0.0.1:0", folder=self.folder, **more)
        return self

    def step(self, steps: int) -> Member:
        for _ in range(steps):
            self.optimizer.step()
            time.sleep(0.01)
        return self

    def finish(self) -> None:
        with self.swarm:
            while not self.swarm.is_over:
                self.step(1)
            self.swarm._sync.sync_now()  # else the model lacks its half of the last exchanges
            self.last = self.x

    @property
    def copies(self) -> list[str]:
        """Files with its weights, apart from the starting ones."""
        return [path.name for path in self.folder.glob("*.weights") if not path.name.startswith("start-")]

    def shared(self) -> Any:
        """The first block, as a download would get it now."""
        return self.swarm._sync.whole.shared(np.zeros(1, np.int32))

    @property
    def is_streamed(self) -> bool:
        return self.swarm._model.is_streamed

    def received(self) -> float:
        """As a share of the model in float32."""
        return self.swarm._node._call(lambda engine: engine._ledger.total_bytes("received")) / MODEL_BYTES


New = Callable[..., Member]


@pytest.fixture(params=["streamed", "copied"])
def new(request: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[New]:
    def make(name: str, seed: int = 0, dtype: Any = torch.float32) -> Member:
        made.append(Member(tmp_path / name, seed, dtype))
        return made[-1]

    monkeypatch.setattr("gossip.loop.limits.STREAMED_ABOVE", 0 if request.param == "streamed" else 2**24)
    made: list[Member] = []
    yield make
    for member in made:
        if hasattr(member, "swarm"):
            member.swarm._node.stop("the test is over")


@pytest.fixture
def as_on_a_gpu(monkeypatch: pytest.MonkeyPatch) -> None:
    """The node's threads cannot read the tensors, so downloads need a copy from the user's thread."""
    monkeypatch.setattr("gossip.torch.tensors.Tensors.peek", lambda self, first, end: None)


only_streamed = pytest.mark.parametrize("new", ["streamed"], indirect=True)


def until(is_so: Callable[[], bool]) -> None:
    deadline = time.perf_counter() + 120
    while not is_so():
        assert time.perf_counter() < deadline
        time.sleep(0.02)


def finish(*members: Member) -> None:
    until(lambda: all(each.swarm.members == len(members) for each in members))
    with ThreadPoolExecutor(len(members)) as pool:
        list(pool.map(Member.finish, members))


@pytest.mark.parametrize(("seed", "share_max"), [(0, 0.05), (1, 0.4)])
def test_a_newcomer_gets_what_was_learnt_and_pays_little_with_the_same_start(
    new: New, seed: int, share_max: float
) -> None:
    donor = new("a").join(steps=10**6).step(8)
    donor.swarm._node.wait_until_counted(30.0)  # no offer follows
    newcomer = new("b", seed)
    newcomer.join(donor.swarm.ticket, loss=lambda: (newcomer.x - donor.x).norm())
    assert (newcomer.x - donor.x).norm() < 0.25 * (donor.x - donor.start).norm()
    assert newcomer.received() < share_max + (0 if newcomer.is_streamed else 2 / 32)


@pytest.mark.filterwarnings("error:the final averaging")
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_three_members_end_with_the_very_same_model(new: New, dtype: Any) -> None:
    first = new("a", dtype=dtype).join(steps=300)
    members = first, *(new(name, dtype=dtype).join(first.swarm.ticket) for name in "bc")
    for each in members:
        each.optimizer.param_groups[0]["lr"] = 3e-4
    finish(*members)
    mean, moved = sum(each.last for each in members) / 3, first.x - first.start
    assert all(each.x.equal(first.x) for each in members) and (first.x - mean).norm() < 0.2 * moved.norm()
    assert not list(first.folder.glob("*.weights"))


def test_an_incomplete_end_is_shown_and_warned_of(new: New, monkeypatch: pytest.MonkeyPatch, capsys: Any) -> None:
    monkeypatch.setattr("gossip.loop.means.STALLED_S", 1.0)
    monkeypatch.setattr("gossip.loop.means.STALLED_STEPS", 0)
    monkeypatch.setattr("gossip.loop.downloads.NOTICE_EVERY_S", 0.0)
    first = new("a").join(steps=40)
    late = new("b").join(first.swarm.ticket).step(3)
    until(lambda: first.swarm.members == 2)
    with pytest.warns(UserWarning, match="incomplete: this member has its own model, and 1 of the other 1"):
        first.finish()
    assert "gossip: final averaging: " in capsys.readouterr().err
    until(lambda: late.swarm.members == 1)
    with pytest.warns(UserWarning, match="incomplete: this member has its own model"):
        late.finish()


def test_exchanges_bring_what_another_member_learns(new: New) -> None:
    first = new("a").join(steps=10**6)
    other = new("b").join(first.swarm.ticket)
    until(lambda: ((first.step(2).x - first.start) * other.step(2).model.weight.grad).mean() < -2e-5)


def test_running_variances_of_any_size_survive_the_end(
    new: New, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """Also where the run folders are relative, and the loop changes its working directory."""
    monkeypatch.chdir(tmp_path)
    a, b = members = new("a"), new("b")
    for member in members:
        member.model.norm, member.folder = torch.nn.BatchNorm1d(2), Path(member.folder.name)
    a.model.norm.running_var[:] = variances = torch.tensor([2e7, 1e-4])
    b.join(a.join(steps=20).swarm.ticket)
    monkeypatch.chdir(tmp_path / "a")
    finish(a, b)
    assert a.x.equal(b.x) and b.model.norm.running_var.equal(variances)


def test_alone_nothing_is_rounded(new: New) -> None:
    finish(member := new("a").join(steps=10))
    assert member.x.equal(member.last) and not member.x.equal(member.start)


def test_the_mean_is_shown_and_taken_back(new: New) -> None:
    first = new("a").join(steps=10**6)
    other = new("b").join(first.swarm.ticket)
    until(lambda: other.swarm.members == 2)
    first.model.weight.data += 1e-3
    with other.swarm.mean() as models:
        assert models == 2 and torch.allclose(other.x, other.start + 5e-4, atol=2e-5)
    assert other.x.equal(other.start)


def test_a_member_comes_back_with_a_difference_from_its_first_weights(new: New) -> None:
    first = new("a").join(steps=100)
    other = new("b").join(first.swarm.ticket)
    with other.swarm:
        other.model.weight.data += 1e-2
    until(lambda: first.swarm.members == 1)
    first.step(10)
    first.swarm._node.wait_until_counted(30.0)
    first.swarm._node.recount()
    other.join(first.swarm.ticket)
    assert (other.x - first.x).norm() < 0.1 * (first.x - first.start).norm() and other.received() < 0.25


@pytest.mark.parametrize("copies_first", [True, False])
def test_a_member_without_differences_gives_and_gets_the_model(
    new: New, copies_first: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As those of version 0.4.0."""
    monkeypatch.setattr("gossip.loop.limits.SMALL_MAX", 2**24)
    own = type("Own", (Rule,), {})()
    first = new("a").join(steps=10**6, rule=own if copies_first else None)
    other = new("b", 1).join(first.swarm.ticket, rule=None if copies_first else own)
    assert (other.x - first.x).norm() < 0.01 * first.x.norm()


def test_a_model_with_invalid_numbers_leaves(new: New) -> None:
    member = new("a").join(steps=10**6)
    member.model.weight.grad.fill_(torch.nan)
    with pytest.raises(GossipError, match="invalid numbers"):
        member.step(1000)


def test_single_invalid_value_is_named_before_the_final_mean(new: New) -> None:
    member = new("a").join(steps=3)
    member.model.weight.data.view(-1)[300] = torch.nan  # in a block that the rule's sample lacks
    with pytest.raises(GossipError, match=r"invalid numbers.*first in weight"), member.swarm:
        member.step(3)


def test_a_replaced_parameter_is_reported_when_the_member_leaves(new: New) -> None:
    member = new("a").join(steps=10**6)
    with pytest.raises(GossipError, match="other parameters than when it joined"), member.swarm:
        member.model.weight = torch.nn.Parameter(member.x)


def test_frozen_weights_that_differ_are_named_and_leave_the_model_untouched(new: New) -> None:
    members = new("a"), new("b", 1)
    for number, member in enumerate(members):
        for name, value in ("same", 1.0), ("other", 1.0 + number):
            member.model.register_parameter(name, torch.nn.Parameter(torch.full((9,), value), requires_grad=False))
    with pytest.raises(GossipError, match=r"frozen parameters with other values: other\. Load"):
        members[1].join(members[0].join(steps=100).swarm.ticket)
    assert members[1].x.equal(members[1].start)


@pytest.mark.parametrize(
    ("size", "rule", "message"),
    [
        (17 * 10**9, Rule(), "17,000,000,000 parameters; expected at most 16,000,000,000: freeze"),
        (3 * 10**8, Rule(codec=Float32()), "at most 268,435,456 with a rule or codec of your own"),
        (8 * 10**9, Rule(), "takes 4.00 GB of memory beside the model, and 1.00 GB are free"),
        (10, Rule(), "on the meta device"),
    ],
)
def test_a_model_beyond_a_limit_is_refused(
    monkeypatch: pytest.MonkeyPatch, size: int, rule: Rule, message: str
) -> None:
    monkeypatch.setattr("gossip.loop.limits.available_memory", lambda: 10**9)
    model = torch.nn.ParameterList([torch.empty(size, device="meta")])
    with pytest.raises(GossipError, match=message):
        join(model, torch.optim.AdamW(model.parameters()), steps=1, rule=rule)


def test_a_full_disk_is_named(new: New, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    full = shutil.disk_usage(tmp_path)._replace(free=10**6)
    monkeypatch.setattr(shutil, "disk_usage", lambda path: full)
    with pytest.raises(GossipError, match="give join another folder"):
        new("a").join(steps=10)


@pytest.mark.parametrize("error", [ValueError, KeyboardInterrupt])
def test_a_loss_that_raises_leaves_the_model_as_it_was(new: New, error: type[BaseException]) -> None:
    def loss() -> float:
        if not newcomer.x.equal(newcomer.start):  # it holds the donor's model
            raise error("no loss")
        return 1.0

    donor, newcomer = new("a").join(steps=10**6), new("b", 1)
    with pytest.raises(GossipError if error is ValueError else error, match="no loss"):
        newcomer.join(donor.swarm.ticket, loss=loss)
    assert newcomer.x.equal(newcomer.start) and not newcomer.copies


# -- Models that only the user's thread can read -----------------------------------------------------------


@pytest.mark.usefixtures("as_on_a_gpu")
def test_a_founder_on_a_gpu_serves_newcomers_before_its_first_step(new: New) -> None:
    """Its loop does nothing meanwhile."""
    first = new("a").join(steps=10**6)
    other = new("b", 1).join(first.swarm.ticket)
    assert (other.x - first.x).norm() < 0.01 * first.x.norm() and not first.copies


@pytest.mark.usefixtures("as_on_a_gpu")
@pytest.mark.parametrize(
    ("new", "waits_with"),
    [("streamed", "step"), ("streamed", "members"), ("streamed", "is_over"), ("copied", "members")],
    indirect=["new"],
)
def test_a_member_on_a_gpu_serves_newcomers_while_its_loop_steps_or_waits(new: New, waits_with: str) -> None:
    first, other = new("a").join(steps=10**6).step(8), new("b")
    first.swarm.catch_up(0.0)
    first.optimizer.param_groups[0]["lr"] = 0.0

    def has_joined() -> bool:
        first.step(1) if waits_with == "step" else getattr(first.swarm, waits_with)
        return joining.done()

    with first.swarm, ThreadPoolExecutor(1) as pool:
        joining = pool.submit(other.join, first.swarm.ticket)
        until(has_joined)
        assert (joining.result().x - first.x).norm() < 0.25 * (first.x - first.start).norm()
        assert first.copies == (["shared.weights"] if first.is_streamed else [])
    assert not first.copies


@only_streamed
@pytest.mark.usefixtures("as_on_a_gpu")
def test_a_snapshot_is_written_on_request_and_deleted_when_nobody_asks(
    new: New, monkeypatch: pytest.MonkeyPatch
) -> None:
    with (member := new("a").join(steps=10**6).step(2)).swarm:
        assert not member.copies and member.shared() is None
        member.step(1)
        assert member.copies and np.array_equal(member.shared()[0], member.x[0, :256])
        with monkeypatch.context() as patch:
            patch.setattr("gossip.loop.whole_model.SNAPSHOT_IDLE_S", 0.0)
            assert not member.step(1).copies


@only_streamed
@pytest.mark.usefixtures("as_on_a_gpu")
def test_a_full_disk_ends_downloads_but_not_training(new: New, monkeypatch: pytest.MonkeyPatch) -> None:
    member = new("a").join(steps=10**6).step(2)
    full = shutil.disk_usage(member.folder)._replace(free=10**6)
    monkeypatch.setattr(shutil, "disk_usage", lambda path: full)
    assert member.shared() is None
    with pytest.warns(UserWarning, match="cannot download this member's model: .* GB free") as said:
        member.step(3)
    assert len(said) == 1 and not member.copies


@pytest.mark.usefixtures("as_on_a_gpu")
@pytest.mark.filterwarnings("error:the final averaging", "error:swarm.mean")
def test_members_on_gpus_get_the_mean_and_end_with_the_same_model(new: New) -> None:
    first = new("a").join(steps=40)
    other = new("b").join(first.swarm.ticket)
    until(lambda: other.swarm.members == 2)
    first.model.weight.data += 1e-3
    first.step(1).swarm.catch_up(0.0)

    def mean_and_own() -> tuple[Any, Any]:
        with other.swarm.mean() as models:
            assert models == 2
            mean = other.x
        return mean, other.x

    with ThreadPoolExecutor(1) as pool:
        asking = pool.submit(mean_and_own)
        until(lambda: first.swarm.members == 2 and asking.done())
    mean, own = asking.result()
    assert (mean - first.start).mean() == pytest.approx(5e-4, rel=0.2) and not other.copies
    assert (own - other.start).mean() < 2e-4
    finish(first, other)
    assert first.x.equal(other.x) and (first.x - (first.last + other.last) / 2).abs().mean() < 5e-5
    assert not [*first.folder.glob("*.weights"), *other.folder.glob("*.weights")]
