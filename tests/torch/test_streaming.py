"""Tests live members with medium (copied) and large (streamed) models: joining, means, resuming and limits.

A copied model is averaged through a CPU copy.
"""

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
from gossip.loop.sync.means import final_outcome  # noqa: E402
from gossip.rule import Rule  # noqa: E402
from gossip.swarm.protocol.ending.plan import COARSE_BITS, FINE_BITS, Plan  # noqa: E402
from gossip.torch import join  # noqa: E402

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("torch"), pytest.mark.usefixtures("long_loop_timeouts")]
WIDTH = 512
MODEL_BYTES = 4 * WIDTH**2


class Member:
    """A member with a constant random gradient, which differs from those of its peers."""

    def __init__(self, folder: Path, seed: int, dtype: Any) -> None:
        torch.manual_seed(seed)
        self.model = torch.nn.Linear(WIDTH, WIDTH, bias=False, dtype=dtype)
        self.folder = folder
        self.optimizer = torch.optim.Adam(self.model.parameters(), 1e-5)
        self.initial_weights = self.weights
        torch.manual_seed(ord(folder.name))
        self.model.weight.grad = torch.randn_like(self.model.weight)

    @property
    def weights(self) -> Any:
        return self.model.weight.detach().float().clone()

    def join(self, ticket: str = "", **options: Any) -> Member:
        self.swarm = join(self.model, self.optimizer, ticket, listen="tcp://127.0.0.1:0", folder=self.folder, **options)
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

    @property
    def snapshot_files(self) -> list[str]:
        """The names of its weight files, except the starting weights and the checkpoint."""
        return [path.name for path in self.folder.glob("*.weights") if not path.name.startswith(("start-", "member-"))]

    def served_block(self) -> Any:
        """Return the first 256 weights as a downloading peer would get them now, or None if they are unavailable."""
        return self.swarm._sync.whole.read_for_peer(np.zeros(1, np.int32))

    @property
    def is_streamed(self) -> bool:
        return self.swarm._model.is_streamed

    def received_fraction(self) -> float:
        """Return the bytes received, as a fraction of the model's size in float32."""
        return self.swarm._node.call(lambda engine: engine._ledger.total_bytes("received")) / MODEL_BYTES


MakeMember = Callable[..., Member]


@pytest.fixture(params=["streamed", "copied"])
def make_member(request: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[MakeMember]:
    def make(name: str, seed: int = 0, dtype: Any = torch.float32) -> Member:
        members.append(Member(tmp_path / name, seed, dtype))
        return members[-1]

    def record_weights(sync: Any, node: Any) -> Any:
        """An exchange may still change the weights after the loop's last step, so they cannot be read earlier."""
        outcome = yield from final_outcome(sync, node)
        for member in members:
            if hasattr(member, "swarm") and member.swarm._sync is sync:
                if not member.is_streamed:  # a streamed model enters the mean without the answers that came late
                    sync.sync_now()
                member.weights_before_mean = member.weights
        return outcome

    monkeypatch.setattr("gossip.loop.sync.loop_as_trainer.final_outcome", record_weights)
    monkeypatch.setattr("gossip.loop.model.limits.SMALL_MAX", 0)
    monkeypatch.setattr("gossip.loop.model.limits.STREAMED_ABOVE", 0 if request.param == "streamed" else 2**24)
    # A busy machine makes loopback seem slow, and the final mean would then have fewer bits.
    monkeypatch.setattr(Plan, "for_link", lambda *_: Plan(bits=FINE_BITS))
    members: list[Member] = []
    yield make
    for member in members:
        if hasattr(member, "swarm"):
            member.swarm._node.stop("the test is over")


@pytest.fixture
def as_on_a_gpu(monkeypatch: pytest.MonkeyPatch) -> None:
    """The node's threads cannot read the tensors, so downloads need a copy from the user's thread."""
    monkeypatch.setattr("gossip.torch.values.tensors.Tensors.peek", lambda self, first, end: None)


only_streamed = pytest.mark.parametrize("make_member", ["streamed"], indirect=True)


def wait_until(condition: Callable[[], bool]) -> None:
    deadline = time.perf_counter() + 120
    while not condition():
        assert time.perf_counter() < deadline
        time.sleep(0.02)


def finish(*members: Member) -> None:
    wait_until(lambda: all(member.swarm.members == len(members) for member in members))
    with ThreadPoolExecutor(len(members)) as pool:
        list(pool.map(Member.finish, members))


@pytest.mark.parametrize(("seed", "share_max"), [(0, 0.05), (1, 0.4)])
def test_newcomer_download_is_accurate_and_small_with_same_initial_weights(
    make_member: MakeMember, seed: int, share_max: float
) -> None:
    """With seed 0, the newcomer has the donor's initial weights. `share_max` bounds `received_fraction`."""
    donor = make_member("a").join(steps=10**6).step(12)
    # Wait until all steps are reported, so that they start no averaging after the newcomer has joined.
    donor.swarm._node.wait_until_counted(30.0)
    newcomer = make_member("b", seed)
    newcomer.join(donor.swarm.ticket, loss=lambda: (newcomer.weights - donor.weights).norm())
    assert (newcomer.weights - donor.weights).norm() < 0.25 * (donor.weights - donor.initial_weights).norm()
    # The download of a copied model is quantized more finely, and may take 2 more bits per 32-bit value.
    assert newcomer.received_fraction() < share_max + (0 if newcomer.is_streamed else 2 / 32)


@pytest.mark.soak_except("streamed-dtype0-False-0.04")
@pytest.mark.usefixtures("patient")
@pytest.mark.filterwarnings("error:the final averaging")
@pytest.mark.parametrize(
    ("dtype", "is_link_slow", "error_max"),
    [(torch.float32, False, 0.04), (torch.bfloat16, False, 0.04), (torch.float32, True, 0.2)],
)
def test_three_members_end_with_identical_models(
    make_member: MakeMember, monkeypatch: pytest.MonkeyPatch, dtype: Any, is_link_slow: bool, error_max: float
) -> None:
    """The mean may lack a member's last step, which is about 1 % of the movement."""
    monkeypatch.setattr(Plan, "for_link", lambda *_: Plan(bits=COARSE_BITS if is_link_slow else FINE_BITS))
    first = make_member("a", dtype=dtype).join(steps=120)
    members = first, *(make_member(name, dtype=dtype).join(first.swarm.ticket) for name in "bc")
    for member in members:
        member.optimizer.param_groups[0]["lr"] = 3e-4
    finish(*members)
    mean = sum(member.weights_before_mean for member in members) / 3
    movement = max((member.weights_before_mean - first.initial_weights).norm() for member in members)
    assert all(member.weights.equal(first.weights) for member in members)
    assert (first.weights - mean).norm() < error_max * movement
    assert {member.swarm.digest for member in members} == {first.swarm.digest or "a digest"}
    assert not list(first.folder.glob("*.weights"))


@only_streamed
def test_incomplete_final_averaging_warns(
    make_member: MakeMember, monkeypatch: pytest.MonkeyPatch, capsys: Any
) -> None:
    monkeypatch.setattr("gossip.swarm.protocol.ending.final_mean.STALLED_S", 1.0)
    monkeypatch.setattr("gossip.swarm.protocol.ending.final_mean.STALLED_STEPS", 0)
    monkeypatch.setattr("gossip.loop.sync.downloads.NOTICE_EVERY_S", 0.0)
    first = make_member("a").join(steps=40)
    late = make_member("b").join(first.swarm.ticket).step(3)
    wait_until(lambda: first.swarm.members == 2)
    with pytest.warns(UserWarning, match="incomplete: this member could not average with the others"):
        first.finish()
    assert "gossip: final averaging: " in capsys.readouterr().err
    wait_until(lambda: late.swarm.members == 1)
    with pytest.warns(UserWarning, match="incomplete: .* keeps its own model; copy the common one"):
        late.finish()


def test_exchanges_transfer_peer_updates(make_member: MakeMember) -> None:
    first = make_member("a").join(steps=10**6)
    other = make_member("b").join(first.swarm.ticket)
    wait_until(
        lambda: ((first.step(2).weights - first.initial_weights) * other.step(2).model.weight.grad).mean() < -2e-5
    )


def test_final_mean_preserves_extreme_running_variances(
    make_member: MakeMember, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """The run folders are relative, and the loop changes its working directory, which must work too."""
    monkeypatch.chdir(tmp_path)
    a, b = members = make_member("a"), make_member("b")
    for member in members:
        member.model.norm = torch.nn.BatchNorm1d(2)
        member.folder = Path(member.folder.name)
    a.model.norm.running_var[:] = variances = torch.tensor([2e7, 1e-4])
    b.join(a.join(steps=20).swarm.ticket)
    monkeypatch.chdir(tmp_path / "a")
    finish(a, b)
    assert a.weights.equal(b.weights) and b.model.norm.running_var.equal(variances)


def test_single_member_final_model_is_not_quantized(make_member: MakeMember) -> None:
    member = make_member("a").join(steps=10)
    finish(member)
    assert member.weights.equal(member.weights_before_mean) and not member.weights.equal(member.initial_weights)


def test_mean_is_loaded_and_then_restored(make_member: MakeMember) -> None:
    first = make_member("a").join(steps=10**6)
    other = make_member("b").join(first.swarm.ticket)
    wait_until(lambda: other.swarm.members == 2)
    first.model.weight.data += 1e-3
    with other.swarm.mean() as model_count:
        assert model_count == 2 and torch.allclose(other.weights, other.initial_weights + 5e-4, atol=2e-5)
    assert other.weights.equal(other.initial_weights)


def test_rejoining_member_downloads_difference_from_initial_weights(
    make_member: MakeMember, monkeypatch: pytest.MonkeyPatch
) -> None:
    # If the peer's report misses this timeout, `join` returns before the download.
    monkeypatch.setattr("gossip.swarm.protocol.newcomers.resuming.FIRST_REPORT_TIMEOUT_S", 60.0)
    first = make_member("a").join(steps=100)
    other = make_member("b").join(first.swarm.ticket)
    with other.swarm:
        other.model.weight.data += 1e-2
    wait_until(lambda: first.swarm.members == 1)
    first.step(10)
    first.swarm._node.wait_until_counted(30.0)
    first.swarm._node.recount()
    other.join(first.swarm.ticket)
    assert (other.weights - first.weights).norm() < 0.1 * (
        first.weights - first.initial_weights
    ).norm() and other.received_fraction() < 0.25


@pytest.mark.parametrize("copies_first", [True, False])
def test_download_works_with_peer_without_difference_encoding(
    make_member: MakeMember, copies_first: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A member with a custom rule cannot encode a model as a difference from the starting weights.

    With `copies_first`, that member is the donor.
    """
    monkeypatch.setattr("gossip.loop.model.limits.SMALL_MAX", 2**24)
    custom_rule = type("Own", (Rule,), {})()
    first = make_member("a").join(steps=10**6, rule=custom_rule if copies_first else None)
    other = make_member("b", 1).join(first.swarm.ticket, rule=None if copies_first else custom_rule)
    assert (other.weights - first.weights).norm() < 0.01 * first.weights.norm()


def test_nan_gradients_raise_error(make_member: MakeMember) -> None:
    member = make_member("a").join(steps=10**6)
    member.model.weight.grad.fill_(torch.nan)
    with pytest.raises(GossipError, match="invalid numbers"):
        member.step(1000)


def test_single_nan_is_reported_before_final_mean(make_member: MakeMember) -> None:
    member = make_member("a").join(steps=3)
    # This position is outside the subset that is checked during training.
    member.model.weight.data.view(-1)[300] = torch.nan
    with pytest.raises(GossipError, match=r"invalid numbers.*first in weight"), member.swarm:
        member.step(3)


def test_a_replaced_parameter_is_reported_when_the_member_leaves(make_member: MakeMember) -> None:
    member = make_member("a").join(steps=10**6)
    with pytest.raises(GossipError, match="other parameters than when it joined"), member.swarm:
        member.model.weight = torch.nn.Parameter(member.weights)


def test_different_frozen_weights_are_refused_without_changing_model(make_member: MakeMember) -> None:
    members = make_member("a"), make_member("b", 1)
    for number, member in enumerate(members):
        for name, value in ("same", 1.0), ("other", 1.0 + number):
            member.model.register_parameter(name, torch.nn.Parameter(torch.full((9,), value), requires_grad=False))
    with pytest.raises(GossipError, match=r"frozen parameters with other values: other\. Load"):
        members[1].join(members[0].join(steps=100).swarm.ticket)
    assert members[1].weights.equal(members[1].initial_weights)


@pytest.mark.parametrize(
    ("size", "rule", "message"),
    [
        (17 * 10**9, Rule(), "17,000,000,000 parameters; expected at most 16,000,000,000: freeze"),
        (3 * 10**8, Rule(codec=Float32()), "at most 268,435,456 with a rule or codec of your own"),
        (8 * 10**9, Rule(), "takes 4.0 GB of memory beside the model, and 1.0 GB are free"),
        (10, Rule(), "on the meta device"),
    ],
)
def test_a_model_beyond_a_limit_is_refused(
    monkeypatch: pytest.MonkeyPatch, size: int, rule: Rule, message: str
) -> None:
    monkeypatch.setattr("gossip.loop.model.limits.available_memory", lambda: 10**9)
    model = torch.nn.ParameterList([torch.empty(size, device="meta")])
    with pytest.raises(GossipError, match=message):
        join(model, torch.optim.AdamW(model.parameters()), steps=1, rule=rule)


def test_join_reports_full_disk(make_member: MakeMember, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    full = shutil.disk_usage(tmp_path)._replace(free=MODEL_BYTES // 4)
    monkeypatch.setattr(shutil, "disk_usage", lambda path: full)
    with pytest.raises(GossipError, match="give join another folder"):
        make_member("a").join(steps=10)


@pytest.mark.parametrize("error", [ValueError, KeyboardInterrupt])
def test_a_loss_that_raises_leaves_the_model_as_it_was(make_member: MakeMember, error: type[BaseException]) -> None:
    def loss() -> float:
        if not newcomer.weights.equal(newcomer.initial_weights):  # it holds the donor's model
            raise error("no loss")
        return 1.0

    donor = make_member("a").join(steps=10**6)
    newcomer = make_member("b", 1)
    with pytest.raises(GossipError if error is ValueError else error, match="no loss"):
        newcomer.join(donor.swarm.ticket, loss=loss)
    assert newcomer.weights.equal(newcomer.initial_weights) and not newcomer.snapshot_files


# -- Models that only the user's thread can read -----------------------------------------------------------


@pytest.mark.usefixtures("as_on_a_gpu")
def test_a_founder_on_a_gpu_serves_newcomers_before_its_first_step(make_member: MakeMember) -> None:
    """The first member's training thread is idle during the download, so it cannot write a snapshot of the weights."""
    first = make_member("a").join(steps=10**6)
    other = make_member("b", 1).join(first.swarm.ticket)
    assert (other.weights - first.weights).norm() < 0.01 * first.weights.norm() and not first.snapshot_files


@pytest.mark.usefixtures("as_on_a_gpu")
@pytest.mark.parametrize(
    ("make_member", "waits_with"),
    [("streamed", "step"), ("streamed", "members"), ("streamed", "is_over"), ("copied", "members")],
    indirect=["make_member"],
)
def test_a_member_on_a_gpu_serves_newcomers_while_its_loop_steps_or_waits(
    make_member: MakeMember, waits_with: str
) -> None:
    first = make_member("a").join(steps=10**6).step(8)
    other = make_member("b")
    first.swarm.catch_up(0.0)
    first.optimizer.param_groups[0]["lr"] = 0.0

    def has_joined() -> bool:
        if waits_with == "step":
            first.step(1)
        else:
            getattr(first.swarm, waits_with)
        return joining.done()

    with first.swarm, ThreadPoolExecutor(1) as pool:
        joining = pool.submit(other.join, first.swarm.ticket)
        wait_until(has_joined)
        assert (joining.result().weights - first.weights).norm() < 0.25 * (first.weights - first.initial_weights).norm()
        assert first.snapshot_files == (["shared.weights"] if first.is_streamed else [])
    assert not first.snapshot_files


@only_streamed
@pytest.mark.usefixtures("as_on_a_gpu")
def test_a_snapshot_is_written_on_request_and_deleted_when_nobody_asks(
    make_member: MakeMember, monkeypatch: pytest.MonkeyPatch
) -> None:
    member = make_member("a").join(steps=10**6).step(2)
    with member.swarm:
        assert not member.snapshot_files and member.served_block() is None
        member.step(1)
        assert member.snapshot_files and np.array_equal(member.served_block()[0], member.weights[0, :256])
        with monkeypatch.context() as patch:
            patch.setattr("gossip.loop.sync.whole_model.SNAPSHOT_IDLE_S", 0.0)
            assert not member.step(1).snapshot_files


@only_streamed
@pytest.mark.usefixtures("as_on_a_gpu")
def test_a_full_disk_ends_downloads_but_not_training(make_member: MakeMember, monkeypatch: pytest.MonkeyPatch) -> None:
    member = make_member("a").join(steps=10**6).step(2)
    full = shutil.disk_usage(member.folder)._replace(free=MODEL_BYTES // 4)
    monkeypatch.setattr(shutil, "disk_usage", lambda path: full)
    assert member.served_block() is None
    with pytest.warns(UserWarning, match="cannot download this member's model: .* free") as caught:
        member.step(3)
    assert len(caught) == 1 and not member.snapshot_files


@pytest.mark.soak
@pytest.mark.usefixtures("as_on_a_gpu")
@pytest.mark.filterwarnings("error:the final averaging", "error:swarm.mean")
def test_members_on_gpus_get_the_mean_and_end_with_the_same_model(make_member: MakeMember) -> None:
    first = make_member("a").join(steps=40)
    other = make_member("b").join(first.swarm.ticket)
    wait_until(lambda: other.swarm.members == 2)
    first.model.weight.data += 1e-3
    first.step(1).swarm.catch_up(0.0)

    def mean_and_local_weights() -> tuple[Any, Any]:
        with other.swarm.mean() as model_count:
            assert model_count == 2
            mean = other.weights
        return mean, other.weights

    with ThreadPoolExecutor(1) as pool:
        mean_future = pool.submit(mean_and_local_weights)
        wait_until(lambda: first.swarm.members == 2 and mean_future.done())
    mean, local = mean_future.result()
    assert (mean - first.initial_weights).mean() == pytest.approx(5e-4, rel=0.2) and not other.snapshot_files
    assert (local - other.initial_weights).mean() < 2e-4
    finish(first, other)
    assert (
        first.weights.equal(other.weights)
        and (first.weights - (first.weights_before_mean + other.weights_before_mean) / 2).abs().mean() < 5e-5
    )
    assert not [*first.folder.glob("*.weights"), *other.folder.glob("*.weights")]
