"""Tests that `warm_up` compiles every kernel that a run needs."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import gossip

# Prints the kernels that a run needs but `warm_up` has missed. Loading a kernel from the disk cache triggers no compile
# event, so the script compares the kernels' signatures before and after the run.
WARM_CACHE_SCRIPT = """
import gc, os, tempfile
import numpy as np
from numba.core.dispatcher import Dispatcher
import gossip
from gossip.builtin.kernels import optimizer
from gossip.builtin.models.layers import preset_layers, resolve_layers
from gossip.builtin.models.model import build_model
from gossip.builtin.spec import from_table
from gossip.builtin.spec.own_data import experiment_for
from gossip.builtin.training.warmup import warm_up
def compiled_signatures():
    kernels = [obj for obj in gc.get_objects() if issubclass(type(obj), Dispatcher)]
    return {(kernel.__name__, signature) for kernel in kernels for signature in kernel.signatures}
progress = []
warm_up(lambda done, total, name: progress.append((done, total)))
assert [done for done, _ in progress] == list(range(progress[-1][1] + 1)), progress
assert float("1e-310") * 1.0 > 0, "warm_up must not flush denormals in the calling thread"
before = compiled_signatures()
for name, shape, threads in (("mlp", (28, 28, 1), 1), ("resnet20", (32, 32, 3), 3)):
    model = build_model(resolve_layers(preset_layers(name), shape, 10), (0.5,) * shape[2], (1.0,) * shape[2],
                        threads=threads)
    images, labels = np.zeros((48, *shape), np.uint8), np.zeros(48, np.uint8)
    x, gradient, momentum = model.init(1), *np.zeros((2, model.dim), np.float32)
    model.loss_and_grad(x, images, labels, gradient)
    optimizer.sgd(model.segments, x, gradient, momentum, 0.1, 0.9, 0.0, False)
    model.evaluate(x, images, labels)
for name in ("sgd", "adamw"):
    table = {"data": {"recipe": "glyphs"}, "model": {"layers": ["dense 16", "relu", "dense classes"]}}
    table["train"] = {"samples": 2000, "optimizer": name, "learning_rate": 0.01, "augment": ["crop 1"]}
    with tempfile.TemporaryDirectory() as folder:
        gossip.simulate(from_table(table), nodes=3, step_s=0.05, together=True, folder=folder)
rng = np.random.default_rng(1)
for samples in (rng.integers(0, 255, (60, 12, 12, 3), np.uint8), rng.normal(size=(60, 4))):  # pictures; a table
    with tempfile.TemporaryDirectory() as folder:
        os.environ["GOSSIP_CACHE"] = folder
        experiment = experiment_for(samples, np.arange(60) % 3, 2, {"train.samples": 1000})
        gossip.simulate(experiment, nodes=2, step_s=0.05, together=True, folder=folder + "/run")
print(sorted({name for name, _ in compiled_signatures() - before}))
"""


# Prints the kernels that the main process compiles itself, instead of leaving them to its helper processes.
COLD_CACHE_SCRIPT = """
from numba.core import event
compiled, progress = [], []
class Listener(event.Listener):
    def on_start(self, event): compiled.append(event.data["dispatcher"].__name__)
    def on_end(self, event): pass
from gossip.kernels.compiling import is_fully_cached
from gossip.builtin.training.warmup import warm_up
from gossip.builtin.training import helper_pool
helpers, start = [], helper_pool.start_helper
helper_pool.start_helper = lambda: helpers.append(start()) or helpers[-1]
assert not is_fully_cached()
with event.install_listener("numba:compile", Listener()):
    warm_up(lambda done, total, name: progress.append((done, total)))
assert is_fully_cached()
assert {helper.wait() for helper in helpers} <= {0, -9}, "a helper died, and left its work to the others"
assert [done for done, _ in progress] == list(range(progress[-1][1] + 1)), progress
print(compiled)
"""


@pytest.mark.slow
def test_run_compiles_nothing_after_warm_up() -> None:
    """Otherwise a node would stall silently for seconds, when it starts or when it first averages with a peer.

    The stall counts towards the run's time limit, and lasts much longer on a busy machine.
    """
    run = subprocess.run([sys.executable, "-c", WARM_CACHE_SCRIPT], capture_output=True, text=True)
    assert run.returncode == 0, run.stderr
    assert run.stdout.strip() == "[]"


@pytest.mark.soak
@pytest.mark.parametrize(
    "missing",
    [
        pytest.param(("dense.*.nb?", "optimizer.*.nb?", "augment.*.nb?"), id="some"),
        pytest.param(("*.nb?",), id="all"),
    ],
)
def test_helpers_compile_the_kernels_that_the_cache_lacks(missing: tuple[str, ...], tmp_path: Path) -> None:
    """The main process only loads the helpers' results, and reports each step once."""
    left_out = shutil.ignore_patterns(*missing, "*.tmp.*", "*.pyc.*")  # also files that other tests are writing
    shutil.copytree(Path(gossip.__file__).parent, tmp_path / "gossip", ignore=left_out)
    environment = os.environ | {"PYTHONPATH": str(tmp_path), "NUMBA_CACHE_DIR": ""}
    command = [sys.executable, "-c", COLD_CACHE_SCRIPT]
    run = subprocess.run(command, capture_output=True, text=True, cwd=tmp_path, env=environment)
    assert run.returncode == 0, run.stderr
    assert run.stdout.strip() == "[]" or os.cpu_count() == 1
