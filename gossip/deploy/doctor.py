"""Checks whether this machine can run a node: its processor, memory, disk, clock and libraries.

The network is checked by net/network_check.py.
"""

import os
import platform
import shutil
import socket
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import psutil
import zmq

from gossip.builtin.backbones.catalog import BACKBONES, Backbone
from gossip.builtin.spec import Experiment
from gossip.kernels.cache_folder import find_folder, is_temporary
from gossip.platforms import IS_WINDOWS, shell
from gossip.platforms.limits import available_cores, available_memory, load_average, open_files_limits
from gossip.platforms.process.processes import output_or_empty
from gossip.swarm.net.findings import BAD, OK, UNKNOWN, WARN, Finding
from gossip.swarm.net.sockets import OPEN_FILES_WANTED
from gossip.swarm.net.tcp import flood_protection_warning, source_address
from gossip.util.atomic_files import sync
from gossip.util.units import format_bytes

LIBZMQ_MIN = (4, 3, 5)
BASE_MEMORY_BYTES = 250e6  # memory of a node with a small model: 160 to 220 MB
# A running backbone (a frozen, pretrained feature extractor) needs about this many times the size of its weights: for
# the weights file, for a copy rearranged for the kernels, and for the activations.
BACKBONE_MEMORY_FACTOR = 3
# A value below a WARNING threshold is reported as a warning, and a value below an ERROR threshold as an error.
OPEN_FILES_WARNING = 1024
OPEN_FILES_ERROR = 256
FREE_DISK_BYTES_WARNING = 2e9
FREE_DISK_BYTES_ERROR = 3e8
TEST_BYTES = 16 * 2**20  # size of the file that is written to measure the disk's speed
SLOW_FSYNC_S = 1.0


def check_machine(experiment: Experiment | None, run_parent: Path) -> Iterator[Finding]:
    """Yield one finding for each check of this machine.

    Args:
        experiment: What the node would train, or None if that is unknown.
        run_parent: The folder that will hold the runs.
    """
    yield Finding("python", OK, f"{platform.python_version()} at {sys.executable}")
    yield _check_libzmq()
    yield _check_processor()
    yield _check_cores()
    yield _check_memory(experiment)
    yield _check_disk_space(run_parent)
    yield _check_disk_speed(run_parent)
    yield _check_kernel_cache()
    yield _check_data(experiment)
    if experiment is not None and (
        experiment.lacks_features or (experiment.recipe.is_own and experiment.model.backbone)
    ):
        yield _check_backbone(experiment)
    yield _check_open_files()
    yield _check_clock()
    yield _check_ipv6()
    if warning := flood_protection_warning():
        yield Finding("system", WARN, warning, "join only swarms that you trust, or use gossip node --listen none")


def check_firewall(endpoint: str) -> Iterator[Finding]:
    """On Windows, whose firewall is on by default, yield advice on opening the port of `endpoint`.

    Args:
        endpoint: The node's listening address, "tcp://HOST:PORT" or "none".
    """
    port = endpoint.rpartition(":")[2]
    if IS_WINDOWS and port.isdigit():
        detail = "Windows blocks incoming connections until you allow them; joining a swarm works without them"
        detail += "" if int(port) else ". A rule needs a fixed port: --listen 7700"
        yield Finding("firewall", UNKNOWN, detail, shell.allow_port(int(port) or 7700))


def _check_libzmq() -> Finding:
    detail = f"libzmq {zmq.zmq_version()}, pyzmq {zmq.pyzmq_version()}"
    fix = "pip install --upgrade --force-reinstall --only-binary :all: pyzmq"
    if not zmq.has("curve"):
        return Finding("libzmq", BAD, f"{detail}, without CURVE: links cannot be encrypted", fix)
    if zmq.zmq_version_info() < LIBZMQ_MIN:
        return Finding("libzmq", BAD, f"{detail}; expected 4.3.5 or later", fix)
    return Finding("libzmq", OK, f"{detail}, with CURVE")


def _check_processor() -> Finding:
    from llvmlite import binding

    features = binding.get_host_cpu_features()
    extensions = [name for name in ("avx512f", "avx2", "neon") if features.get(name)]
    detail = f"{binding.get_host_cpu_name()}, {platform.machine()}, {', '.join(extensions) or 'no wide vectors'}"
    if not extensions and platform.machine() not in ("aarch64", "arm64"):  # 64-bit ARM always has NEON
        return Finding("processor", WARN, detail, "in a virtual machine: set its CPU type to 'host'")
    return Finding("processor", OK, detail)


def _check_cores() -> Finding:
    cores = available_cores()
    all_cores = os.cpu_count() or 1
    load = load_average()  # covers the whole machine, including cores that this process may not use
    detail = f"{cores} available{f' of {all_cores}' if cores < all_cores else ''}, load {load:.1f}"
    if load > all_cores:
        return Finding("cores", WARN, f"{detail}: other programs keep them busy", "top -o %CPU")
    return Finding("cores", OK, detail)


def _check_memory(experiment: Experiment | None) -> Finding:
    free = available_memory()
    needed = memory_needed(experiment)
    detail = f"{format_bytes(free)} free, a node takes about {format_bytes(needed)}"
    if free >= 2 * needed:
        return Finding("memory", OK, detail)
    if IS_WINDOWS:
        fix = "close other programs; taskmgr shows which use the most"
    elif free < psutil.virtual_memory().available:  # a container's or service's limit: more swap would not help
        fix = "docker run --memory 4g, or MemoryMax=4G in the systemd unit: this container or service has a limit"
    elif free < needed:
        fix = "sudo fallocate -l 2G /swap && sudo mkswap /swap && sudo swapon /swap"
    else:
        fix = "top -o %MEM"
    return Finding("memory", BAD if free < needed else WARN, detail, fix)


def memory_needed(experiment: Experiment | None) -> float:
    """Estimate one node's memory in bytes as `gossip plan` does. Without an experiment, assume a small model."""
    if experiment is None:
        return BASE_MEMORY_BYTES
    from gossip.builtin.training.building import build_experiment_model

    recipe = experiment.recipe
    data_bytes = (recipe.train_samples + recipe.test_samples) * (recipe.image_bytes + 1)  # + 1 for the label
    if backbone := backbone_to_run(experiment):
        data_bytes += BACKBONE_MEMORY_FACTOR * backbone.bytes
    if experiment.lacks_features:
        data_bytes += experiment.recipe_trained_on.pixel_bytes
        experiment = experiment.on_features(experiment.recipe_trained_on, "")
    # AdamW keeps one more float32 vector than SGD, and checkpointing copies that vector: 8 more bytes per parameter.
    bytes_per_parameter = 36.2 if experiment.train.optimizer == "adamw" else 28.2
    return BASE_MEMORY_BYTES + data_bytes + bytes_per_parameter * build_experiment_model(experiment).dim


def backbone_to_run(experiment: Experiment) -> Backbone | None:
    """Return the backbone that a node runs itself, or None if it gets precomputed features or has no backbone."""
    return BACKBONES.get(experiment.model.backbone) if experiment.lacks_features or experiment.recipe.is_own else None


def _check_backbone(experiment: Experiment) -> Finding:
    from gossip.builtin.backbones.weights import is_available_locally

    backbone = backbone_to_run(experiment)
    if backbone is None or backbone.sha256 != experiment.model.backbone_sha256:
        return Finding("backbone", BAD, f"this version of gossip lacks {experiment.model.backbone}", "upgrade gossip")
    if is_available_locally(backbone):
        return Finding("backbone", OK, f"the weights of {backbone.name} are here")
    return Finding(
        "backbone",
        WARN,
        f"the weights of {backbone.name} are not here: {format_bytes(backbone.bytes)} are fetched when the node starts",
        "gossip node --backbone FOLDER, if you have them already",
    )


def _check_disk_space(parent: Path) -> Finding:
    try:
        free = shutil.disk_usage(parent).free
    except OSError as error:
        return Finding("disk", BAD, f"{parent}: {error.strerror}", f"mkdir -p {parent}")
    detail = f"{format_bytes(free)} free at {parent}"
    if free < FREE_DISK_BYTES_WARNING:
        fix = "cleanmgr" if IS_WINDOWS else f"du -xh {parent} | sort -h | tail"
        return Finding("disk", BAD if free < FREE_DISK_BYTES_ERROR else WARN, detail, fix)
    return Finding("disk", OK, detail)


def _check_disk_speed(parent: Path) -> Finding:
    """Measure the disk's speed in the way a checkpoint is saved: a write, followed by fsync."""
    try:
        with tempfile.NamedTemporaryFile(dir=parent) as file:
            data = os.urandom(TEST_BYTES)
            started_at = time.perf_counter()
            file.write(data)
            file.flush()
            write_s = time.perf_counter() - started_at
            sync(file.fileno())
            fsync_s = time.perf_counter() - started_at - write_s
    except OSError as error:
        fix = "change to a folder of your own" if IS_WINDOWS else f"chmod u+w {parent}"
        return Finding("disk speed", BAD, f"{parent}: {error.strerror}", f"{fix}, or --run-dir elsewhere")
    rate = TEST_BYTES / (write_s + fsync_s)
    detail = f"{format_bytes(rate)}/s, 16 MB on the disk after {write_s + fsync_s:.2f} s"
    is_slow = fsync_s > SLOW_FSYNC_S
    return Finding(
        "disk speed", WARN if is_slow else OK, detail, "checkpoint_every_s = 600 under [node]" if is_slow else ""
    )


def _check_kernel_cache() -> Finding:
    folder = find_folder()
    if is_temporary():
        return Finding(
            "kernel cache",
            WARN,
            f"{folder.parent} is temporary; whenever it is emptied, the next start compiles for half a minute",
            f"{shell.set_variable('NUMBA_CACHE_DIR', 'FOLDER')}, a permanent folder that you can write to",
        )
    return Finding("kernel cache", OK, str(folder))


def _check_data(experiment: Experiment | None) -> Finding:
    if experiment is None:
        return Finding("data", UNKNOWN, "no experiment: give one, or a ticket", "gossip doctor experiment.toml")
    if experiment.recipe.is_own:
        return Finding("data", UNKNOWN, "each member of this swarm brings its own data", "gossip data look FOLDER")
    from gossip.data.store import find_local_file, load_dataset
    from gossip.errors import DataError

    name = experiment.recipe.name
    if all(find_local_file(experiment.recipe, file, experiment.node.data_dir) for file in experiment.recipe.files):
        try:
            load_dataset(experiment.recipe, experiment.node.data_dir)
        except DataError as error:
            return Finding("data", BAD, str(error), f"gossip node --data-dir FOLDER, the one that holds {name}")
        return Finding("data", OK, f"{name} is here, and complete")
    total = sum(file.bytes for file in experiment.recipe.files)
    return Finding(
        "data",
        WARN,
        f"{name} is not here: {format_bytes(total)} are fetched when the node starts",
        "gossip node --data-dir FOLDER, if you have it already",
    )


def _check_open_files() -> Finding:
    """Check the limit on open files. A node raises its soft limit by itself, so only the hard limit can be too low."""
    soft, hard = open_files_limits()
    limit = max(soft, min(hard, OPEN_FILES_WANTED))
    detail = f"{limit} at most"
    if limit < OPEN_FILES_WARNING:
        fix = f"raise the hard limit (ulimit -Hn) to {OPEN_FILES_WARNING}, which needs an administrator"
        return Finding("open files", BAD if limit < OPEN_FILES_ERROR else WARN, detail, fix)
    return Finding("open files", OK, detail)


def _check_clock() -> Finding:
    """Check the wall clock, which matters only for the expiry of tickets."""
    installed_at = max(path.stat().st_mtime for path in Path(__file__).parents[1].rglob("*.py"))
    now = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime())
    fix = shell.SET_CLOCK
    if time.time() < installed_at - 86_400:
        return Finding("clock", BAD, f"{now}: before this program was installed", fix)
    synchronized = output_or_empty("timedatectl", "show", "-p", "NTPSynchronized", "--value", within_s=3).strip()
    if synchronized == "no":
        return Finding("clock", WARN, f"{now}, not synchronized", fix)
    return Finding("clock", OK, f"{now}, {'synchronized' if synchronized == 'yes' else 'NTP synchronization unknown'}")


def _check_ipv6() -> Finding:
    address = source_address(socket.AF_INET6, "2001:db8::1")  # a reserved example address, only for the route lookup
    return Finding("ipv6", OK, address or "no IPv6 route; IPv4 is enough")
