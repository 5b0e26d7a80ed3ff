"""Measures the accuracy and the cost of training a head on a pretrained backbone, on one node and in swarms.

    python analysis/bench/pretrained.py [--data FOLDER] [--only PART ...] [--seeds 3] [--backbones NAME ...]

    accuracy   Caltech-101, 24 photos per class to train on and 6 held out, chosen at random: logistic regression with
               the best of three penalties, and gossip's default head on 1, 4 and 10 simulated nodes with disjoint
               classes
    departure  three simulated members with 14 photos per class train for two minutes; some classes look similar. One
               member with three classes either stays or leaves after 30 % of the run. A fourth member joins with two
               more classes after 45 %. The model is tested on unseen photos
    live       two `gossip node` processes with five classes of 20 photos each, and no cached features; tested on 100
               new photos. The second process starts when the first has printed its ticket
    scale      time and peak memory for the features of 300 and 3,000 photos, with the fast backbone

FOLDER has a subfolder of 30 photos for each class; by default, GOSSIP_DATA/caltech101-subset is unpacked. The last
two parts need an idle machine.
"""

import math
import os
import statistics
import subprocess
import sys
import tempfile
import time
from dataclasses import replace
from pathlib import Path

import numpy as np

import gossip
from gossip.builtin.backbones import weights
from gossip.builtin.backbones.catalog import BACKBONES
from gossip.builtin.models.layers import resolve_layers
from gossip.builtin.models.model import build_model
from gossip.builtin.spec.head import LOCAL_DATA_STEPS_PER_S, LOCAL_DATA_TIMING, suggested_head
from gossip.builtin.spec.own_data import plan_preparation
from gossip.builtin.spec.sections import TrainSpec
from gossip.builtin.training.trainer import Trainer
from gossip.data.store import Dataset, cache_folder, load_dataset
from gossip.sim.machine import Machine, Timing
from gossip.sim.swarm import SimSwarm, SwarmSettings
from gossip.sim.workers import InlineWorkers
from harness.cli import ArgumentParser, Option, log_progress, run_script, subset_option
from harness.live.lab import TIMEOUT_S, GossipProcess, Lab
from harness.tasks.photos import BEST_BACKBONE, FAST_BACKBONE, copy_photos, shuffled_classes, unpack_caltech
from harness.tasks.pretrained import measure_accuracy

PARTS = ("accuracy", "departure", "live", "scale")
CLASSES_BY_MEMBER = {
    "first": ("beaver", "crab", "electric_guitar"),
    "departing": ("lobster", "mandolin", "llama"),
    "third": ("emu", "dragonfly"),
    "newcomer": ("mayfly", "wild_cat"),
}
DEPARTURE_RUN_S = 120.0
PREPARE_SCRIPT = (
    "import pathlib, sys; from gossip.builtin.spec.own_data import plan_preparation; "
    "plan_preparation(pathlib.Path(sys.argv[1]), backbone=sys.argv[2]).run(); "
    "print(open('/proc/self/status').read().split('VmHWM:')[1].split()[0])"
)


def measure_departure(data: Path, backbone: str, seed: int, folder: Path) -> dict[str, float]:
    """Return the accuracy on each member's classes, both when one member stays and when it leaves early."""
    classes = [sorted((data / name).iterdir()) for names in CLASSES_BY_MEMBER.values() for name in names]
    prepared = plan_preparation(copy_photos(classes, slice(30), folder / "photos"), backbone=backbone).run()
    recipe = prepared.recipe
    features = load_dataset(prepared.recipe, str(prepared.folder))
    rows = np.concatenate([features.train_images, features.test_images])
    labels = np.concatenate([features.train_labels, features.test_labels])
    rng = np.random.default_rng(seed)
    indices_by_class = {
        name: rng.permutation(np.flatnonzero(labels == label)) for label, name in enumerate(recipe.classes)
    }
    head_spec = suggested_head(recipe, 1)
    spec = TrainSpec(**head_spec["train"] | {"warmup": LOCAL_DATA_TIMING["warmup"]})
    every_steps = head_spec["exchange"]["every_steps"]
    model = build_model(
        resolve_layers(head_spec["model"]["layers"], recipe.shape, len(indices_by_class)), recipe.mean, recipe.std
    )

    def samples(part: slice, *members: str) -> tuple[np.ndarray, np.ndarray]:
        indices = np.concatenate(
            [indices_by_class[name][part] for member in members for name in CLASSES_BY_MEMBER[member]]
        )
        return rows[indices], labels[indices]

    def simulate(leaves: bool) -> np.ndarray:
        """Simulate the swarm, and return the first member's final parameters."""
        settings = SwarmSettings(time_s=DEPARTURE_RUN_S, has_local_holdout=True, every_steps=every_steps, blocks=1.0)
        trainers = {}
        for number, name in enumerate(CLASSES_BY_MEMBER):
            dataset = Dataset(*samples(slice(14), name), *samples(slice(14, 16), name), is_own=True)
            trainers[name] = Trainer(
                spec, seed, model, dataset, np.arange(len(dataset.train_labels)), order_seed=number, is_member=True
            )
        swarm = SimSwarm(
            seed, replace(settings, fragments=trainers["first"].replica.fragments, average_momentum="auto")
        )
        swarm.checks_invariants = False

        def workers(machine: Machine) -> InlineWorkers:
            return InlineWorkers(swarm.world, machine, trainers[machine.name], every_steps)

        for name in CLASSES_BY_MEMBER:
            if name == "newcomer":
                swarm.run(0.3 * DEPARTURE_RUN_S)
                if leaves:
                    swarm.stop("departing")
                swarm.run(0.15 * DEPARTURE_RUN_S)
            swarm.add(name, () if name == "first" else ("first",), Timing(1 / LOCAL_DATA_STEPS_PER_S), workers)
        swarm.run(10 * DEPARTURE_RUN_S, lambda: not swarm.alive())
        return trainers["first"].x

    groups = {"its classes": ("departing",), "the others'": ("first", "third"), "the newcomer's": ("newcomer",)}
    return {
        f"{case}: {group}, %": 100 * model.evaluate(x, *samples(slice(16, None), *members)).accuracy
        for case, x in (("stays", simulate(False)), ("leaves", simulate(True)))
        for group, members in groups.items()
    }


def weights_only_cache_env(backbone: str, cache: Path) -> dict[str, str]:
    """Create a cache with the backbone's weights but no features, and return the environment variables to use it."""
    weights.fetch(BACKBONES[backbone])
    cache.mkdir()
    if (cache_folder() / "backbones").is_dir():  # otherwise the weights are in Hugging Face's cache
        (cache / "backbones").symlink_to(cache_folder() / "backbones")
    return {"GOSSIP_CACHE": str(cache), "PYTHONUNBUFFERED": "1"}


def measure_live(data: Path, seed: int, folder: Path) -> dict[str, float]:
    """Train two real nodes on their own photos, and return the accuracy on unseen photos, the time and the traffic."""
    classes = [photos for photos in shuffled_classes(data, seed) if photos[0].parent.name != "BACKGROUND_Google"][:10]
    photo_folders = [copy_photos(classes[n::2], slice(20), folder / str(n) / "photos") for n in range(2)]
    caches = [weights_only_cache_env(BEST_BACKBONE, photo_folder.with_name("cache")) for photo_folder in photo_folders]

    def start(number: int, *args: str) -> GossipProcess:
        node_args = "--run-dir", f"n{number}", "--listen", "tcp://127.0.0.1:0"
        return lab.start(f"n{number}", "node", photo_folders[number], *args, *node_args, **caches[number])

    with Lab(folder) as lab:
        first = start(0, "--classes", ",".join(photos[0].parent.name for photos in classes))
        second = start(1, "--join", first.wait_for_text("gossip node --join ", TIMEOUT_S).split()[0])
        for member in (second, first):
            if member.wait(math.inf):
                raise SystemExit(member.diagnostics())
            log_progress(member.out.read_text()[-1500:])
    seconds = time.time() - first.began_at
    model = gossip.load_model(second.run)
    test_photos = [photo for photos in classes for photo in photos[20:]]
    labels = [model.classes.index(photo.parent.name) for photo in test_photos]
    evaluation = model.evaluate(np.stack([model.read(photo) for photo in test_photos]), labels)
    sent = max(event.get("bytes_sent", 0) for event in second.events)
    return {"new photos, %": 100 * evaluation.accuracy, "seconds": seconds, "MB of the second member": sent / 1e6}


def measure_scale(data: Path, seed: int, folder: Path) -> dict[str, float]:
    """Return the time and the peak memory of extracting features from 300 and from 3,000 photos."""
    metrics = {}
    for class_count in (10, 100):
        photos = copy_photos(shuffled_classes(data, seed)[:class_count], slice(30), folder / str(class_count))
        env = os.environ | weights_only_cache_env(FAST_BACKBONE, folder / f"cache{class_count}")
        start_time = time.monotonic()
        peak_kb = subprocess.check_output(
            [sys.executable, "-c", PREPARE_SCRIPT, photos, FAST_BACKBONE], env=env
        ).split()[-1]
        metrics[f"{30 * class_count} photos, seconds"] = time.monotonic() - start_time
        metrics[f"{30 * class_count} photos, MB"] = int(peak_kb) / 1e3
    return metrics


def main() -> None:
    parser = ArgumentParser(
        __doc__, data=Option(type=Path), only=subset_option(PARTS), seeds=3, backbones=subset_option(BACKBONES)
    )
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as scratch:
        data = args.data or unpack_caltech(Path(scratch))
        for part in args.only:
            for backbone in {"live": [BEST_BACKBONE], "scale": [FAST_BACKBONE]}.get(part, args.backbones):
                runs = []
                for seed in range(1, args.seeds + 1):
                    print(f"{part}, {backbone}, seed {seed}", file=sys.stderr)
                    folder = Path(tempfile.mkdtemp(dir=scratch))
                    if part == "accuracy":
                        runs.append(measure_accuracy(data, backbone, seed, folder))
                    elif part == "departure":
                        runs.append(measure_departure(data, backbone, seed, folder))
                    elif part == "live":
                        runs.append(measure_live(data, seed, folder))
                    else:
                        runs.append(measure_scale(data, seed, folder))
                for key in runs[0]:
                    values = [run[key] for run in runs]
                    by_seed = " ".join(f"{value:.1f}" for value in values)
                    print(f"{part:10}{backbone:19}{key:26}{statistics.fmean(values):8.2f}   ({by_seed})", flush=True)


if __name__ == "__main__":
    run_script(main)
