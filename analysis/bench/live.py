"""Four machines on slow links learn to read digits: gossip and PyTorch over gloo, undisturbed and with a killed worker.

Each machine is a network namespace whose link has a limited rate each way. The model is an MLP 784-256-128-10, the data
MNIST. Batches have 32 samples, momentum is 0.9, and each worker has one thread. Both sides get the same shards, the
same start and the same learning-rate schedule: a warm-up, then half a cosine over --samples. Each method is shown with
the best peak of --rates and, on uneven data, the best length of a run. PyTorch averages all parameters every H steps
(local SGD) or every gradient (DDP). Ours are four `gossip node`, as a person starts them. "gossip-H128-f0.25" offers a
quarter of the model every 128 steps, "gossip-auto" as much and as often as each node decides.

    seconds      from the first training step until the own model of every worker reaches the target, on the same 1,000
                 held-out samples on both sides, evaluated 40 times per run
    MB           what a machine had sent by then, by the counters of its interface
    all 10,000   the worst worker's accuracy on all held-out samples a moment later; between two averages models differ
    start        time before the first step, which does not count: imports, compiling, handshakes

With "iid", a quarter of the data each, the target is 97 %. With "classes(3)", three digits each, it is the best that
any method of PyTorch reaches in --limit seconds. Then the same is run with the last worker killed (SIGKILL) after a
third of the time, and each method gets 20 s more than undisturbed. With three digits each, what only that worker had
seen is lost. Needs root, and PyTorch in the same environment. All of it takes long; for less: --rates 0.05 --samples
480000.

    python analysis/bench/live.py [--lines 10mbit 100mbit] [--splits iid "classes(3)"] [--repeats 3] [--json]
"""

from __future__ import annotations

import argparse
import importlib.util
import json
import math
import os
import re
import signal
import statistics
import sys
import tempfile
from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from netlab import NoMachinesError, machines
from timed_run import Cluster, TimedRun, WorkerError, start_gossip, start_torch, timed_run

from gossip.data.store import Dataset, load_dataset
from gossip.errors import GossipError
from gossip.models.layout import layout_of, named_parameters
from gossip.runs.result import train_alone
from gossip.spec import Experiment, load
from gossip.spec.units import bytes_per_s_of
from gossip.training.building import model_of
from gossip.training.warmup import warm_up

sys.path.append(str(Path(__file__).parents[1]))
from rows import record

WORKERS, TARGET = 4, 0.97
NO_TARGET = 2.0  # an accuracy that no worker reaches
MORE_S = 20.0  # that a method may take longer after a worker was killed: it may hang for ever
BURSTS_PER_S = 200  # how often a link sends what is queued
METHODS = ("torch-ddp", "torch-H32", "torch-H128", "torch-H512", "gossip-auto", "gossip-H8-f0.5", "gossip-H128-f0.25")
NAME = re.compile(r"torch-ddp|torch-H(?P<average>\d+)|gossip-auto|gossip-H(?P<every>\d+)-f(?P<blocks>0?\.\d+|1)")
SPEC = """
name = "live"
[data]
recipe = "{data}"
partition = "{split}"
shards = {workers}
[model]
preset = "mlp2"
[train]
samples = {samples}
batch = 32
learning_rate = {rate}
momentum = 0.9
warmup = 0.03
[exchange]
every_steps = {every}
blocks = {blocks}
[node]
threads = 1
"""


@dataclass(frozen=True, slots=True)
class Setting:
    """A method on one link and one split, with one learning rate and so many samples."""

    line: str
    split: str
    method: str
    rate: float
    samples: int  # of all workers together

    @property
    def numbers(self) -> dict[str, str | None]:
        """The settings in the method's name; None for those it does not have."""
        found = NAME.fullmatch(self.method)
        return found.groupdict() if found else {}


class Comparison:
    """Runs one method after the other. Keeps the files of the workers in a folder."""

    def __init__(self, folder: Path, recipe: str, limit_s: float) -> None:
        self._folder, self._recipe, self._limit_s = folder, recipe, limit_s
        self._files: dict[str, list[Path]] = {}
        self._dataset: Dataset | None = None

    def run(self, setting: Setting, target: float = NO_TARGET, undisturbed_s: float = math.inf) -> TimedRun:
        """One run. undisturbed_s: its time with all workers alive; the last one is killed after a third of that."""
        limit_s = min(self._limit_s, undisturbed_s + MORE_S)
        folder = Path(tempfile.mkdtemp(dir=self._folder))
        with machines(WORKERS) as found:
            burst = bytes_per_s_of(f"{setting.line}/s") / BURSTS_PER_S
            found.slow_down(setting.line, f"{max(burst, 5000):.0f}b")
            cluster = Cluster(found, folder)
            if setting.method.startswith("gossip"):
                start = partial(start_gossip, cluster, self._spec(setting, folder))
            else:
                start = partial(start_torch, cluster, self._data_of(setting.split), self._words(setting))
            run = timed_run(cluster, start, target=target, limit_s=limit_s, kill_at_s=undisturbed_s / 3)
        limits = {"target": target, "limit_s": limit_s, "kill_at_s": undisturbed_s / 3}
        settings = {**asdict(setting), "data": self._recipe, "seed": self._experiment(setting.split).seed, **limits}
        record("live", "live", settings | asdict(run) | summary([run], target))
        return run

    def alone(self, split: str, rate: float, samples: int) -> float:
        """The best accuracy of a shard that is trained alone, for as many steps as its worker takes."""
        experiment, steps = self._experiment(split, rate, samples), samples // (32 * WORKERS)
        return max(train_alone(experiment, self._images(experiment), shard, steps) for shard in range(WORKERS))

    # -- What the workers are given --------------------------------------------------------------------

    def _spec(self, setting: Setting, folder: Path) -> Path:
        own, path = setting.numbers, folder / "live.toml"
        text = SPEC.format(
            data=self._recipe,
            split=setting.split,
            workers=WORKERS,
            samples=setting.samples,
            rate=setting.rate,
            every=own["every"] or '"auto"',
            blocks=own["blocks"] or '"auto"',
        )
        path.write_text(text, encoding="utf-8")
        return path

    def _words(self, setting: Setting) -> list[str]:
        return [
            "--every",
            setting.numbers["average"] or "0",
            "--rate",
            str(setting.rate),
            "--samples",
            str(setting.samples),
        ]

    def _experiment(self, split: str, rate: float = 0.1, samples: int = 1) -> Experiment:
        return load(self._spec(Setting("", split, "gossip-auto", rate, samples), self._folder))

    def _images(self, experiment: Experiment) -> Dataset:
        self._dataset = self._dataset or load_dataset(experiment.recipe)
        return self._dataset

    def _data_of(self, split: str) -> list[Path]:
        """A file per worker of PyTorch, with our shards and our initial parameters."""
        if split not in self._files:
            experiment = self._experiment(split)
            data, model = self._images(experiment), model_of(experiment)
            start = named_parameters(model.init(experiment.seed), layout_of(experiment.layers)).values()
            shared = {f"start{number:02}": value for number, value in enumerate(start)} | {
                "test_images": data.test_images.reshape(len(data.test_labels), -1),
                "test_labels": data.test_labels,
                "mean": np.array(experiment.recipe.mean[0]),
                "std": np.array(experiment.recipe.std[0]),
            }
            self._files[split] = [self._folder / f"{len(self._files)}-{shard}.npz" for shard in range(WORKERS)]
            for shard, path in enumerate(self._files[split]):
                own = experiment.indices_of(shard, data.train_labels)
                images = data.train_images[own].reshape(len(own), -1)
                arrays: dict[str, Any] = {"images": images, "labels": data.train_labels[own], **shared}
                np.savez(path, **arrays)
        return self._files[split]


# -- What is compared ---------------------------------------------------------------------------------------


def compare(comparison: Comparison, line: str, split: str, options: argparse.Namespace) -> dict[str, Any]:
    """All methods on one link and one split. PyTorch comes first: on an uneven split it sets the target."""
    target = TARGET if split == "iid" else NO_TARGET
    lengths = options.samples[:1] if split == "iid" else options.samples
    found: list[tuple[Setting, TimedRun]] = []
    for method in sorted(options.methods, key=lambda name: name.startswith("gossip")):
        if method.startswith("gossip") and target == NO_TARGET:
            target = max((run.accuracy for _, run in found), default=TARGET)
        tries = [Setting(line, split, method, rate, lengths[0]) for rate in options.rates]
        best = best_of(comparison, tries, target)
        longer = [replace(best[0], samples=samples) for samples in lengths[1:]]
        found.append(best_of(comparison, longer, target, best))
    if target == NO_TARGET:
        target = max(run.accuracy for _, run in found)
    rows = []
    for setting, run in found:
        to_the_end = split != "iid" and setting.method.startswith("torch")
        calm = [run]
        calm += [comparison.run(setting, NO_TARGET if to_the_end else target) for _ in range(options.repeats - 1)]
        undisturbed_s = statistics.median(run.seconds_to(target) or run.end_s for run in calm)
        killed = [comparison.run(setting, target, undisturbed_s) for _ in range(options.repeats)]
        start_s = statistics.median(run.start_s for run in calm)
        rows.append(
            asdict(setting)
            | {
                "start_s": start_s,
                "calm": summary(calm, target),
                "killed": summary(killed, target),
            }
        )
        say(f"{line} {split} {setting.method}, one killed: {in_words(rows[-1]['killed'])}")
    alone = comparison.alone(split, options.rates[0], lengths[0])
    return {"line": line, "split": split, "target": target, "alone": alone, "rows": rows}


def best_of(
    comparison: Comparison, settings: Iterable[Setting], target: float, best: tuple[Setting, TimedRun] | None = None
) -> tuple[Setting, TimedRun]:
    """The first one at the target, else the most accurate. No longer run is tried once time has run out."""
    for setting in settings:
        if best is not None and best[1].ending == "out of time" and setting.samples > best[0].samples:
            break
        run = comparison.run(setting, target)
        told = in_words(summary([run], target))
        say(f"{setting.line} {setting.split} {setting.method} at {setting.rate:g}, {setting.samples:,} samples: {told}")
        if best is None or _rank(run, target) < _rank(best[1], target):
            best = setting, run
    assert best is not None
    return best


def _rank(run: TimedRun, target: float) -> tuple[float, float]:
    return run.seconds_to(target) or math.inf, -run.accuracy


def summary(found: Sequence[TimedRun], target: float) -> dict[str, Any]:
    """Medians of several runs. seconds: None where most missed the target; megabytes are then of the whole run."""
    seconds = statistics.median(run.seconds_to(target) or math.inf for run in found)
    return {
        "seconds": seconds if math.isfinite(seconds) else None,
        "megabytes": statistics.median(run.bytes_by(run.seconds_to(target) or run.end_s) for run in found) / 1e6,
        "accuracy": statistics.median(run.accuracy for run in found),
        "final": statistics.median(run.final or 0.0 for run in found),
        "ending": found[-1].ending,
        "end_s": statistics.median(run.end_s for run in found),
    }


def in_words(told: dict[str, Any]) -> str:
    """How a run ended."""
    if told["seconds"] is not None:
        return f"{told['seconds']:5.1f} s {told['megabytes']:6.1f} MB {told['final']:6.1%}"
    return f"{told['ending']} after {told['end_s']:.0f} s, {told['megabytes']:.1f} MB, at {told['accuracy']:.1%}"


def table(part: dict[str, Any]) -> str:
    lines = [
        f"{part['line']}, {part['split']}: {part['target']:.1%} on every worker; one shard alone: {part['alone']:.1%}",
        f"{'':18} rate    samples start | {'seconds, MB, all 10,000':48} | one killed",
    ]
    for row in part["rows"]:
        told = f"{row['method']:18} {row['rate']:<5g} {row['samples']:9,} {row['start_s']:3.0f} s"
        lines.append(f"{told} | {in_words(row['calm']):48} | {in_words(row['killed'])}")
    return "\n".join(lines)


def say(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


# -- The command --------------------------------------------------------------------------------------------


def once(number: int, frame: object) -> None:
    """Signal handler: Ctrl-C and SIGTERM end everything in order, and further signals are ignored meanwhile."""
    for each in (signal.SIGINT, signal.SIGTERM):
        signal.signal(each, signal.SIG_IGN)
    raise SystemExit(128 + number)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--lines", nargs="+", default=["10mbit", "100mbit"], help="as tc says it")
    parser.add_argument("--splits", nargs="+", default=["iid", "classes(3)"])
    parser.add_argument("--methods", nargs="+", default=METHODS, help="torch-ddp, torch-H32, gossip-auto, gossip-H8-f1")
    parser.add_argument("--rates", nargs="+", type=float, default=[0.05, 0.1], help="peaks of the learning rate")
    parser.add_argument(
        "--samples", nargs="+", type=int, default=[480_000, 1_440_000], help="lengths of a run; iid: the first alone"
    )
    parser.add_argument("--data", default="mnist", help="another recipe of images of 28 x 28, such as glyphs")
    parser.add_argument("--limit", type=float, default=60.0, help="seconds per run")
    parser.add_argument("--repeats", type=int, default=1, help="at the best rate; medians are told")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    for method in options.methods:
        if not NAME.fullmatch(method):
            parser.error(f"{method}: expected torch-ddp, torch-H128, gossip-auto, gossip-H64-f0.25 or the like")
    if any(method.startswith("torch") for method in options.methods) and importlib.util.find_spec("torch") is None:
        print("this compares with PyTorch, which is not installed: pip install torch", file=sys.stderr)
        sys.exit(2)
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, once)
    try:
        warm_up()
        with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
            comparison = Comparison(Path(folder), options.data, options.limit)
            parts = []
            for split in options.splits:
                for line in options.lines:
                    parts.append(compare(comparison, line, split, options))
                    print("" if options.json else table(parts[-1]) + "\n", end="", flush=True)
    except (GossipError, NoMachinesError, WorkerError) as error:
        sys.exit(str(error))
    if options.json:
        print(json.dumps({"cores": os.cpu_count(), "load": os.getloadavg()[0], "parts": parts}, indent=2))


if __name__ == "__main__":
    main()
