"""Tests access to models on a GPU: the values read and written, the CPU's waits, and the operations and threads used.

The tests run on the CPU, on fake CUDA and MPS devices (stand-ins), and on any real CUDA or MPS device.

Smaller models are averaged through a CPU copy, the mirror, which is synced in buckets. A sketch is a short summary of
many values, made of a few random projections. "Squares" are Adam's second moments.
"""

import contextlib
import itertools
import queue
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: pip install 'gossip-sgd[torch]'")

from gossip.loop.model.mirror import Mirror  # noqa: E402
from gossip.rule import Rule  # noqa: E402
from gossip.swarm.mixing.device_model import Quantity, count_sketch, read_now  # noqa: E402
from gossip.swarm.mixing.device_store import DeviceStore  # noqa: E402
from gossip.swarm.mixing.replica import Replica  # noqa: E402
from gossip.swarm.mixing.second_moments import lower_bound_factor  # noqa: E402
from gossip.torch import join  # noqa: E402
from gossip.torch.optim.optimizers import call_after_each_step  # noqa: E402
from gossip.torch.optim.scaled_rate import ScaledRate  # noqa: E402
from gossip.torch.ranks.updates import broadcast_tensor  # noqa: E402
from gossip.torch.renormalisation import Renormalisation  # noqa: E402
from gossip.torch.values.device import TorchModel  # noqa: E402
from gossip.torch.values.parameters import user_model  # noqa: E402
from gossip.torch.values.tensors import Tensors  # noqa: E402
from tests.torch.stand_in_gpu import Gpu, exists_on_mps, stand_in  # noqa: E402

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("torch")]
nn = torch.nn
STAND_INS = ["stand-in cuda", "stand-in mps"]
REAL_DEVICES = [
    kind for kind in ("cuda", "mps") if (torch.cuda if kind == "cuda" else torch.backends.mps).is_available()
]
CPU = torch.device("cpu")


@pytest.fixture(autouse=True)
def streamed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gossip.loop.model.limits.STREAMED_ABOVE", 0)


@contextlib.contextmanager
def checked_fake_gpu(kind: str) -> Iterator[Gpu]:
    """Provide a fake GPU, and check afterwards that MPS supports every operation that was used."""
    with stand_in(kind) as gpu:
        yield gpu
    assert not [operation for operation in gpu.operations if not exists_on_mps(operation)]


@pytest.fixture(params=["cpu", *STAND_INS, *REAL_DEVICES])
def device(request: Any) -> Iterator[Any]:
    kind = request.param.removeprefix("stand-in ")
    with checked_fake_gpu(kind) if request.param in STAND_INS else contextlib.nullcontext():
        yield CPU if kind == "cpu" else torch.device(kind, 0)


@pytest.fixture(params=["cuda", "mps"])
def gpu(request: Any) -> Iterator[Gpu]:
    with checked_fake_gpu(request.param) as fake_gpu:
        yield fake_gpu


class CallRecorder(torch.overrides.TorchFunctionMode):
    """Lists the calls of PyTorch on the thread that enters it, even those that only read an attribute."""

    def __init__(self) -> None:
        super().__init__()
        self.functions: list[Any] = []

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        self.functions.append(function)
        return function(*args, **(kwargs or {}))


def assorted_tensors(*devices: Any, dtype: Any = torch.float32) -> list[Any]:
    """Return tensors of all shapes and memory formats, in random order, on these devices in turn."""
    shapes = [(3,), (), (0,), (9, 100), (256,), (7,), (2600,), (70, 30), (8, 12, 5, 5)]
    tensors = [torch.randn(shape).to(dtype).to(devices[n % len(devices)]) for n, shape in enumerate(shapes)]
    tensors[-2:] = tensors[-2].T, tensors[-1].to(memory_format=torch.channels_last)
    return [tensors[number] for number in torch.randperm(len(tensors))]


def as_blocks(tensors: Any) -> Any:
    flat = np.concatenate([tensor.detach().cpu().float().numpy().ravel() for tensor in tensors])
    return np.pad(flat, (0, -flat.size % 256)).reshape(-1, 256)


def make_device_model(tensors: Any) -> TorchModel:
    return TorchModel(Tensors(lambda: tensors), len(tensors), None, [])


def random_blocks(blocks: int) -> Any:
    return np.sort(torch.randperm(blocks)[: 2 * blocks // 3].int().numpy())


def network() -> Any:
    torch.manual_seed(0)
    layers = nn.Conv2d(8, 32, 3), nn.BatchNorm2d(32), nn.Flatten(), nn.Linear(32, 300), nn.Linear(300, 50)
    return nn.Sequential(*layers).to(memory_format=torch.channels_last)


def move_to_device(model: Any, optimizer: Any, device: Any) -> tuple[Any, Any]:
    """Move a model and its fused AdamW to a device, including the optimizer's step counts."""
    new_optimizer = torch.optim.AdamW(model.to(device).parameters(), fused=True)
    new_optimizer.load_state_dict(optimizer.state_dict())
    return model, new_optimizer


def trained_model(seed: int, device: Any) -> tuple[Any, Any]:
    """Return a model and its optimizer after two random steps from common starting weights."""
    model = network()
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    torch.manual_seed(seed)
    for _ in range(2):
        for parameter in model.parameters():
            parameter.grad = torch.randn_like(parameter)
        optimizer.step()
    optimizer.zero_grad()
    return move_to_device(model, optimizer, device)


def check_every_call(tensors: Any) -> None:
    """Check the device model's additions, reads and writes against NumPy."""
    model = make_device_model(tensors)
    expected = as_blocks(tensors)
    non_padding_mask = as_blocks([torch.ones(tensor.shape) for tensor in tensors])
    for blocks in random_blocks(model.blocks), random_blocks(model.blocks), np.arange(1, model.blocks, dtype=np.int32):
        change = torch.randn(blocks.size, 256).numpy()
        expected[blocks] += change * non_padding_mask[blocks]
        model.add(blocks, change)
        subset, first = read_now(model, blocks), read_now(model, blocks[:1])
        assert np.array_equal(subset, expected[blocks]) and np.array_equal(first, subset[:1])
        model.write(blocks, np.negative(subset, out=subset))
        expected[blocks] = subset
        subset[:] = 0.0
        assert np.array_equal(as_blocks(tensors), expected)
        assert np.allclose(read_now(model, blocks, Quantity.SKETCH), count_sketch(expected[blocks]), atol=1e-4)


# -- Streamed models ---------------------------------------------------------------------------------


@pytest.mark.parametrize("part_blocks", [3, 1024])
def test_blocks_are_read_and_written_across_tensors_of_any_shape(
    device: Any, part_blocks: int, monkeypatch: Any
) -> None:
    for name in "parts.PART_BLOCKS_MAX", "rounding.PART_BLOCKS_MAX":
        monkeypatch.setattr(f"gossip.swarm.mixing.{name}", part_blocks)
    torch.manual_seed(part_blocks)
    check_every_call(assorted_tensors(device))


def test_device_model_supports_tensors_on_several_devices(gpu: Gpu) -> None:
    check_every_call(assorted_tensors(torch.device(gpu.kind, 0), CPU, torch.device(gpu.kind, 1)))


def test_each_call_makes_a_fixed_number_of_transfers(gpu: Gpu) -> None:
    """Only a fence may wait. A selection of blocks takes one more upload, for its indices."""
    model = user_model(*trained_model(1, torch.device(gpu.kind, 0)), rule=Rule()).device
    subset = random_blocks(model.blocks)
    all_blocks = np.arange(model.blocks, dtype=np.int32)
    read_now(model, subset, Quantity.SKETCH)  # the first sketch uploads the random signs, which are then cached

    def rows(blocks: Any, width: int = 256) -> Any:
        buffer = model.buffer(blocks.size * width).reshape(-1, width)
        buffer[:] = 1.0
        return buffer

    for call, uploads_downloads_waits in [
        (model.check, (0, 0, 0)),
        (model.wait, (0, 0, gpu.kind == "mps")),
        (lambda: model.start_read(all_blocks, Quantity.SKETCH, rows(all_blocks, 8)), (0, 1, 0)),
        (lambda: model.start_read(subset, Quantity.SQUARES, rows(subset, 8)), (1, 1, 0)),
        (lambda: model.start_read(subset, Quantity.VALUES, rows(subset)), (1, 1, 0)),
        (lambda: model.add(all_blocks, rows(all_blocks)), (1, 0, 0)),
        (lambda: model.add(subset, rows(subset)), (2, 0, 0)),
        (lambda: model.scale_squares(subset, rows(subset, 8), rows(subset, 8)), (2, 0, 0)),
        (lambda: model.fence()(blocking=False), (0, 0, gpu.kind == "mps")),
    ]:
        gpu.take_counts()
        call()
        assert gpu.take_counts() == uploads_downloads_waits


@pytest.mark.parametrize("with_moments", [False, True])
def test_pipeline_never_waits_on_cuda_and_gives_the_cpus_result(gpu: Gpu, with_moments: bool) -> None:
    """On CUDA, a copy is complete in a later turn of the pipeline. A turn on MPS waits for its own transfers."""

    def exchange_in_turns(device: Any) -> Any:
        loops = [trained_model(seed, device) for seed in (1, 2)]
        models = [user_model(*loop, rule=Rule()).device for loop in loops]
        a, b = (Replica(DeviceStore(model, seed, lambda: None), seed) for seed, model in enumerate(models))
        for replica in a, b:
            replica.coder.allow(np.arange(replica.store.blocks), np.float32(0.01))

        def turns_until(copy: Any, replica: Replica) -> int:
            for turns in itertools.count():
                if copy.result.done():
                    return turns
                replica.store.pipeline.advance()
            raise AssertionError

        gpu.take_counts()
        choice = a.choose(1, 0.4, with_square_means=with_moments)
        assert turns_until(choice.copy, a) == (2 if device.type == "cuda" else 1)
        offer = b.decode_offer(a.encode_offer(a.offer_chosen(choice)).body)
        turns_until(copy := b.fetch_to_respond(offer, with_moments), b)
        answer, statistics = b.respond(offer, copy=copy)
        a.apply(1, a.decode_answer(1, b.encode_answer(answer).body))
        for replica in a, b:
            replica.store.pipeline.advance()
        assert gpu.take_counts()[2] == (4 if device.type == "mps" else 0)
        assert not statistics.failed and bool(statistics.momentum_mixed) == with_moments
        gpu.synchronize()
        return as_blocks([tensor for model, _ in loops for tensor in model.parameters()])

    before = as_blocks([tensor for seed in (1, 2) for tensor in trained_model(seed, CPU)[0].parameters()])
    expected = exchange_in_turns(CPU)
    assert np.allclose(exchange_in_turns(torch.device(gpu.kind, 0)), expected, atol=1e-4)
    assert 0.3 < (np.abs(expected - before) > 5e-4).any(1).mean() < 0.5


def test_temporaries_do_not_grow_with_the_model(gpu: Gpu, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gossip.swarm.mixing.device_store.SKETCHED_BLOCKS", 1024)
    model = make_device_model([torch.randn(1024, 1024).to(torch.device(gpu.kind, 0)).T])
    gpu.largest_bytes = 0
    DeviceStore(model, 0)
    model.add(np.array([0, 4095], np.int32), np.ones((2, 256), np.float32))
    assert gpu.largest_bytes <= 2**20


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_updates_below_16_bit_precision_accumulate(device: Any, dtype: Any) -> None:
    model = make_device_model([torch.ones(300, 256, dtype=dtype).to(device)])
    state = torch.get_rng_state()
    blocks = np.arange(0, 300, 2, dtype=np.int32)
    change = torch.finfo(dtype).eps / 20
    for _ in range(10):
        model.add(blocks, np.full((150, 256), change, np.float32))
    assert (read_now(model, blocks) - 1).mean() == pytest.approx(10 * change, rel=0.03)
    assert torch.get_rng_state().equal(state)


def test_running_variance_grows_with_shift_of_mean_and_is_never_negative(device: Any) -> None:
    layer = nn.BatchNorm1d(2).to(device)
    model = user_model(layer, torch.optim.SGD(layer.parameters()), rule=Rule()).device
    block = np.ones(1, np.int32)
    values = np.zeros((1, 256), np.float32)
    values[0, :4] = 2, 0, 0, -5  # two running means, then two running variances
    model.add(block, values.copy())
    assert layer.running_var.cpu().tolist() == [5.0, 0.5]  # 1 + 2 ** 2, and the lower bound of half the old variance
    model.write(block, values)
    assert layer.running_var.cpu().tolist() == [0.0, 0.0]


# -- Models with a copy ------------------------------------------------------------------------------


def test_a_bucket_takes_one_upload_and_one_download(gpu: Gpu) -> None:
    """On CUDA, both transfers are asynchronous. On MPS, the CPU waits for the download."""
    tensors = assorted_tensors(torch.device(gpu.kind, 0))
    flat = Tensors(lambda: tensors)
    expected = as_blocks(tensors).ravel()
    is_mps = gpu.kind == "mps"
    mirror = Mirror(flat, expected.size)
    mirror.copy[: flat.size] += 1.0
    gpu.take_counts()
    flat.wait()
    assert gpu.take_counts() == (0, 0, is_mps)
    assert mirror.sync_buckets() == is_mps and (is_mps or mirror.sync_buckets())
    assert gpu.take_counts() == (1, 1, is_mps)
    mirror.overwrite()
    assert gpu.take_counts() == (1, 0, 1) and flat.peek(0, 1) is None
    assert np.allclose(mirror.copy[: flat.size], expected[: flat.size] + 1, atol=1e-6)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_mirror_keeps_steps_and_exchanges_during_async_copies(device: Any, dtype: Any, monkeypatch: Any) -> None:
    monkeypatch.setattr("gossip.torch.values.tensors.BUCKET_SIZE", 512)
    tensors = [torch.zeros(6, 256, dtype=dtype).to(device)]
    mirror = Mirror(Tensors(lambda: tensors), 1536)
    for _ in range(10):
        tensors[0] += 1.0
        mirror.copy += 1.0
        mirror.sync_buckets()
    mirror.sync()
    assert (as_blocks(tensors) == 20.0).all() and (mirror.copy == 20.0).all()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16, torch.float64])
def test_peek_makes_no_pytorch_calls(dtype: Any) -> None:
    tensors = assorted_tensors(CPU, dtype=dtype)
    flat = Tensors(lambda: tensors, buffers_index=8)
    tensors[0].data = tensors[0] + 1
    flat.check()
    tensors[1] += 1
    expected = np.concatenate([as_blocks(tensors[:8]), as_blocks(tensors[8:])]).ravel()
    with CallRecorder() as calls:
        for first, end in (0, expected.size), (301, 4000), (5000, 5001):
            assert np.array_equal(flat.peek(first, end), expected[first:end])
    assert not calls.functions


def test_peek_returns_none_for_dtype_that_numpy_lacks() -> None:
    assert Tensors(lambda: [torch.zeros(3).to(torch.float8_e5m2)]).peek(0, 3) is None


# -- Streamed and copied models ----------------------------------------------------------------------


def test_float64_tensors_keep_their_precision(device: Any) -> None:
    if device.type == "mps":
        pytest.skip("MPS has no float64")
    start = torch.randn(4, 256, dtype=torch.float64)
    tensors = [start.clone().to(device)]
    blocks = np.array([0, 2], np.int32)
    mirror = Mirror(Tensors(lambda: tensors), 1024)
    model = make_device_model(tensors)
    mirror.copy[0] += 1.0
    mirror.sync()
    mirror.overwrite()
    model.write(blocks, read_now(model, blocks))
    model.add(blocks, np.full((2, 256), 2.0**-40, np.float32))
    start[blocks] += 2.0**-40
    assert tensors[0].cpu().view(-1)[1:].equal(start.view(-1)[1:])


def second_moments_after_negative_update(model: Any, optimizer: Any) -> Iterator[Any]:
    """Yield the second moments after a large negative update, first for a streamed model, then for a copied one."""
    streamed = user_model(model, optimizer, rule=Rule()).device
    blocks = np.arange(streamed.trained_blocks, dtype=np.int32)
    streamed.scale_squares(blocks, *np.zeros((2, blocks.size, 8), np.float32))
    yield as_blocks([optimizer.state[parameter]["exp_avg_sq"] for parameter in model.parameters()])
    mirror = Mirror(user_model(model, optimizer).second_moments, blocks.size * 256)
    mirror.copy -= 9.0
    mirror.sync()
    yield as_blocks([optimizer.state[parameter]["exp_avg_sq"] for parameter in model.parameters()])


def test_second_moments_stay_above_their_bound(device: Any) -> None:
    model, optimizer = trained_model(1, device)
    means = as_blocks([optimizer.state[parameter]["exp_avg"] for parameter in model.parameters()])
    for squares in second_moments_after_negative_update(model, optimizer):
        assert np.allclose(squares, lower_bound_factor((0.9, 0.999), 2) * means**2, rtol=1e-3, atol=0.0)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
@pytest.mark.parametrize("sign", [1, -1])
def test_16_bit_second_moments_are_rounded_without_bias(device: Any, dtype: Any, sign: int) -> None:
    """Rounding to the nearest number would drop these changes, and rounding down would raise Adam's steps."""
    layer = nn.Linear(256, 300, bias=False, dtype=dtype).to(device)
    optimizer = torch.optim.Adam(layer.parameters())
    weight = layer.weight
    moments = {"exp_avg": torch.zeros_like(weight), "exp_avg_sq": torch.full_like(weight, 1.5)}
    optimizer.state[weight] = {"step": torch.tensor(1.0), **moments}
    model = user_model(layer, optimizer, rule=Rule()).device
    blocks = np.arange(0, 300, 2, dtype=np.int32)
    change = sign * torch.finfo(dtype).eps / 20
    for _ in range(10):
        model.scale_squares(blocks, np.ones((150, 8), np.float32), np.full((150, 8), change, np.float32))
    assert (as_blocks([moments["exp_avg_sq"]])[blocks] - 1.5).mean() == pytest.approx(10 * change, rel=0.03)


def test_a_first_step_that_overflows_in_float16_leaves_no_nan(device: Any) -> None:
    """If GradScaler skips the first step, fused AdamW's step count is 0. This must not cause a division by 0."""
    model = nn.Linear(64, 64)
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0**30)
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    with torch.autocast("cpu", torch.float16):
        scaler.scale(model(torch.randn(8, 64)).float().square().mean()).backward()
    scaler.step(optimizer)
    optimizer.zero_grad()
    assert optimizer.state[model.weight]["step"] == 0
    for squares in second_moments_after_negative_update(*move_to_device(model, optimizer, device)):
        assert not squares.any()


def test_second_moments_read_as_zero_before_the_first_step(device: Any) -> None:
    layer = nn.Linear(64, 64).to(device)
    optimizer = torch.optim.Adam(layer.parameters())
    model = user_model(layer, optimizer, rule=Rule()).device
    blocks = random_blocks(model.blocks)
    model.scale_squares(blocks, *np.ones((2, blocks.size, 8), np.float32))
    assert not read_now(model, blocks, Quantity.SQUARES).any() and not optimizer.state


@pytest.mark.parametrize("is_streamed", [False, True])
def test_paged_moments_are_exchanged_beside_those_on_the_gpu(gpu: Gpu, is_streamed: bool) -> None:
    """bitsandbytes's paged optimizers keep large moments in CPU tensors, which exist only after the first step."""
    device = torch.device(gpu.kind, 0)
    model = nn.ParameterList(torch.zeros(rows, 256) for rows in (2, 8, 1)).to(device)
    optimizer = torch.optim.Adam(model.parameters())
    exchanged = user_model(model, optimizer, rule=Rule() if is_streamed else None)
    for weight in model:
        squares = torch.rand(weight.shape).to(CPU if len(weight) == 8 else device)
        optimizer.state[weight] = {"step": 1, "exp_avg": torch.zeros_like(squares), "exp_avg_sq": squares}
    moments = [optimizer.state[weight]["exp_avg_sq"] for weight in model]
    expected = as_blocks(moments) + 1
    if is_streamed:
        blocks = np.arange(11, dtype=np.int32)
        exchanged.device.check()
        exchanged.device.scale_squares(blocks, *np.ones((2, 11, 8), np.float32))
        assert np.allclose(read_now(exchanged.device, blocks, Quantity.SQUARES), Quantity.SQUARES.of(expected))
    else:
        mirror = Mirror(exchanged.second_moments, 11 * 256)
        mirror.copy += 1.0
        mirror.sync()
        mirror.overwrite()
    assert np.allclose(as_blocks(moments), expected)


def test_ranks_broadcast_a_cpu_tensor_through_the_gpu(gpu: Gpu, monkeypatch: pytest.MonkeyPatch) -> None:
    """NCCL refuses CPU tensors."""

    def receive(tensor: Any, *_: Any, **__: Any) -> None:
        assert tensor.device.type == gpu.kind
        tensor.fill_(2.0)

    monkeypatch.setattr(torch.distributed, "broadcast", receive)
    moments = torch.zeros(3)
    broadcast_tensor(moments, 0, None, torch.device(gpu.kind, 0))
    assert moments.tolist() == [2.0] * 3


def test_the_users_defaults_and_autocast_change_nothing(device: Any) -> None:
    def results(settings: Any) -> list[Any]:
        torch.manual_seed(0)
        tensors = assorted_tensors(device, dtype=torch.float16)
        blocks = random_blocks(30)
        with settings:
            model = make_device_model(tensors)
            mirror = Mirror(Tensors(lambda: tensors), 33 * 256)
            model.add(blocks, np.full((20, 256), 0.1, np.float32))
            model.wait()
            mirror.copy += 0.1
            mirror.sync()
            return [read_now(model, blocks, Quantity.SKETCH), read_now(model, blocks), mirror.copy]

    @contextlib.contextmanager
    def unusual_defaults() -> Iterator[None]:
        torch.set_default_dtype(torch.float64)
        try:
            with torch.device("meta"), torch.autocast(device.type if device.type in REAL_DEVICES else "cpu"):
                yield
        finally:
            torch.set_default_dtype(torch.float32)

    assert all(map(np.array_equal, results(contextlib.nullcontext()), results(unusual_defaults()), strict=True))


def test_exists_on_mps_detects_unsupported_operation() -> None:
    assert exists_on_mps(torch.ops.aten.add_.Tensor) and not exists_on_mps(torch.ops.aten._cudnn_rnn.default)


# -- CUDA graphs and threads -------------------------------------------------------------------------


def test_hooks_do_nothing_while_a_graph_is_captured(monkeypatch: pytest.MonkeyPatch) -> None:
    def step() -> tuple[Any, float]:
        layer.bias.data.zero_()
        layer.bias.grad = torch.ones(2)
        optimizer.step()
        return layer(torch.tensor([[1.0, 1.0], [3.0, 3.0]])) - layer.bias, layer.bias[0].item()

    layer = nn.BatchNorm1d(2)
    steps = list[int]()
    optimizer = torch.optim.SGD(layer.parameters(), 1.0)
    ScaledRate(optimizer, lambda: 2.0)
    Renormalisation(layer, announces=lambda: False).set_strength(1.0)
    with call_after_each_step(optimizer, lambda: steps.append(1)):
        with monkeypatch.context() as capture:
            capture.setattr(torch.cuda, "is_initialized", lambda: True)
            capture.setattr(torch.cuda, "is_current_stream_capturing", lambda: True)
            outputs, bias = step()
        assert not steps and bias == -1.0 and outputs.mean().abs() < 1e-6
        outputs, bias = step()
        assert steps == [1] and bias == -2.0 and outputs.mean() > 1


@pytest.mark.soak_except("streamed-cpu")
@pytest.mark.usefixtures("long_loop_timeouts")
@pytest.mark.parametrize("kind", ["cpu", *{"cuda"}.intersection(REAL_DEVICES)])  # on MPS, only one thread may train
@pytest.mark.parametrize("size", ["small", "copied", "streamed"])
def test_only_the_users_threads_touch_the_model(size: str, kind: str, tmp_path: Path, monkeypatch: Any) -> None:
    """On MPS a second thread can abort the process, and autocast and the current device belong to one thread."""
    monkeypatch.setattr("gossip.loop.model.limits.STREAMED_ABOVE", 0 if size == "streamed" else 2**24)
    monkeypatch.setattr("gossip.loop.model.limits.SMALL_MAX", 2**19 if size == "small" else 0)
    tickets = queue.Queue[str]()
    has_joined = threading.Event()
    start = threading.Thread.start
    calls: dict[threading.Thread, CallRecorder] = {}
    evaluating_threads = set()

    def start_watched(thread: Any) -> None:
        def watched() -> None:
            with calls.setdefault(thread, CallRecorder()):
                run()

        run = thread.run
        thread.run = watched
        start(thread)

    def loss() -> float:
        evaluating_threads.add(threading.current_thread())
        return 1.0

    def member(name: str, model: Any) -> threading.Thread:
        optimizer = torch.optim.Adam(model.parameters(), 1e-5)
        model.weight.grad = torch.randn_like(model.weight)
        ticket, options = ("", {"steps": 60}) if name == "a" else (tickets.get(timeout=60), {})
        folder = tmp_path / name
        deadline = time.perf_counter() + 120
        with join(model, optimizer, ticket, listen="tcp://127.0.0.1:0", folder=folder, loss=loss, **options) as swarm:
            optimizer.step()
            if ticket:
                has_joined.set()
            else:
                tickets.put(swarm.ticket)
            while swarm.members < 2 or not has_joined.is_set():
                assert time.perf_counter() < deadline
                time.sleep(0.02)
            while not swarm.is_over:
                optimizer.step()
                time.sleep(0.02)
        return threading.current_thread()

    models = [nn.Linear(1024, 8 if size == "small" else 130, device=kind) for _ in range(2)]
    models[1].load_state_dict(models[0].state_dict())
    monkeypatch.setattr(threading.Thread, "start", start_watched)
    with ThreadPoolExecutor(2) as pool:
        user_threads = set(pool.map(member, "ab", models))
    background_calls = [recorder.functions for thread, recorder in calls.items() if thread not in user_threads]
    assert background_calls and not any(background_calls)
    assert evaluating_threads and evaluating_threads <= user_threads
