"""Runs one method in one scenario of the race, and measures its seconds, bytes and longest stall. Needs root.

Four hosts train an MLP on MNIST, each in a network namespace with 10 mbit/s in both directions. The race starts when
all hosts are connected. It ends when every living host has held a model that reaches the target accuracy.
"""

import json
import math
import os
import time
from dataclasses import asdict
from pathlib import Path
from typing import NamedTuple

import numpy as np
import psutil
import torch

import gossip
from gossip.errors import GossipError
from harness import ANALYSIS, CHECKOUT
from harness.live.lab import MNIST_SPEC, Lab
from harness.live.netlab import Machines, delay, kill_processes, machines
from harness.live.processes import wait_until
from harness.live.torch_shards import load_shard, save_shard
from harness.race.environments import python_for
from harness.race.host import BATCH, HOSTS, MOMENTUM, NEWCOMER, SERVER, START_TIMEOUT_S, STEP_S, Settings, write_message
from harness.race.scoring import TargetCheck, longest_stall_s, score_snapshots

LAYERS = ["dense 256", "relu", "dense 128", "relu", "dense classes"]  # 235,146 parameters
LIMIT_S = 60.0
POLL_EVERY_S = 0.2
LAST_HOST = HOSTS - 1  # the host that a scenario slows down or kills
ROUTER = SERVER + 1  # the machine that delays the packets
HOST_MODULES = {
    "gossip": "gossip_host",  # gossip around a PyTorch loop
    "built-in": "built_in_host",  # gossip with its own Numba trainer
    "hivemind": "hivemind_host",
    "flower": "flower_host",
    "power-sgd": "pytorch_host",
    "local-sgd": "pytorch_host",
}


class Scenario(NamedTuple):
    """The conditions of a race. The newcomer takes over the shard and the speed of the killed host."""

    split: str = "iid"
    target: float = 0.97  # the accuracy to reach
    slowdown: float = 1.0  # the factor on the last host's step time
    kill_at_s: float = math.inf
    join_at_s: float = math.inf
    delay_s: float = 0.0  # one way

    @property
    def has_churn(self) -> bool:
        return self.kill_at_s < math.inf


SCENARIOS = {
    "calm": Scenario(),
    "uneven": Scenario("dirichlet(0.3)", target=0.95, slowdown=4.0),
    "churn": Scenario(kill_at_s=2.0, join_at_s=4.0),
    # Without the newcomer, some classes could be lost with the killed host, and no tool would reach the target.
    "internet": Scenario("dirichlet(0.3)", target=0.95, slowdown=4.0, kill_at_s=2.0, join_at_s=4.0, delay_s=0.03),
}


def write_experiment(lab: Lab, scenario: Scenario, seed: int, rate: float) -> gossip.Experiment:
    """Write the built-in trainer's experiment. It also defines the shards and initial weights of the other methods."""
    keys = {name: value for name, value in MNIST_SPEC.items() if name != "model.preset"}
    keys |= {"seed": seed, "model.layers": LAYERS, "data.shards": HOSTS, "data.partition": scenario.split}
    keys |= {"train.batch": BATCH, "train.momentum": MOMENTUM, "train.learning_rate": rate, "train.warmup": 0.0}
    # Deflated SGD damps the steepest directions of each gradient. Only the built-in trainer has it.
    return gossip.experiment(lab.spec(keys | {"train.optimizer": "deflated"}))


def start_hosts(lab: Lab, hosts: Machines, method: str, scenario: Scenario, seed: int, tuned: dict[str, float]) -> None:
    """Start each host's program, and wait until all hosts are ready for the race."""
    experiment = write_experiment(lab, scenario, seed, tuned["rate"])
    training_hosts = [*range(HOSTS), NEWCOMER] if scenario.has_churn else [*range(HOSTS)]
    numbers = [SERVER, *training_hosts] if method == "flower" else training_hosts
    common = {"method": method, "first_ip": hosts[numbers[0]].ip, "seed": seed, **tuned}
    settings = {}
    for number in numbers:
        host = hosts[number]
        host.run("ip", "route", "del", "default")  # so that name lookups fail immediately, and not after a timeout
        save_shard(lab.folder / f"{number}.npz", experiment, min(number, LAST_HOST))
        step_s = STEP_S * scenario.slowdown if number in (LAST_HOST, NEWCOMER) else STEP_S
        settings[host.name] = asdict(Settings(number=number, ip=host.ip, step_s=step_s, **common))
        lab.callback(kill_processes, host.name)
    launcher = lab.start(
        method,
        HOST_MODULES[method],
        json.dumps(settings),
        host=hosts[0],
        program=(str(python_for(method)), "-m", "harness.race.launcher"),
        PYTHONPATH=f"{ANALYSIS}{os.pathsep}{CHECKOUT}",
        TMPDIR=str(lab.folder),
        FLWR_HOME=str(lab.folder),
        FLWR_TELEMETRY_ENABLED="0",
        FLWR_DISABLE_UPDATE_CHECK="1",
    )
    if method == "built-in":
        write_message(str(lab.folder / "ticket"), launcher.wait_for_text("gossip node --join ", START_TIMEOUT_S))

    def are_ready() -> bool:
        if launcher.process.poll() is not None:
            raise GossipError(f"{method}: a host ended before the race started\n{launcher.diagnostics()}")
        return all((lab.folder / f"{number}.ready").exists() for number in training_hosts)

    wait_until(are_ready, START_TIMEOUT_S, f"the hosts of {method} are connected")


def watch_race(folder: Path, hosts: Machines, scenario: Scenario, target: float, limit_s: float) -> dict[str, float]:
    """Start the race, carry out the scenario, and return the measurements once all hosts have reached the target."""
    model, data = load_shard(folder / "0.npz")
    reaches_target = TargetCheck(model, data["test_images"], data["test_labels"], target)
    uninterrupted_hosts = set(range(LAST_HOST if scenario.has_churn else HOSTS))
    required_hosts = uninterrupted_hosts | {NEWCOMER} if scenario.has_churn else uninterrupted_hosts
    pending_events = [
        (scenario.kill_at_s, lambda: kill_processes(hosts[LAST_HOST].name)),
        (scenario.join_at_s, (folder / "join").touch),
    ]
    reached_at: dict[int, float] = {}
    bytes_sent = [(time.time(), hosts.socket_bytes_sent())]
    started_at = time.time()
    (folder / "start").touch()
    psutil.cpu_percent()  # starts the measurement
    while not required_hosts <= reached_at.keys() and time.time() < started_at + limit_s:
        time.sleep(POLL_EVERY_S)
        if pending_events and time.time() >= started_at + pending_events[0][0]:
            _, carry_out = pending_events.pop(0)
            carry_out()
        score_snapshots(folder, reaches_target, reached_at)
        bytes_sent.append((time.time(), hosts.socket_bytes_sent()))
    ended_at = max(reached_at.get(number, started_at + limit_s) for number in required_hosts)
    step_times = [np.loadtxt(folder / f"{number}.steps", ndmin=1) for number in uninterrupted_hosts]
    sent_before, sent_after = np.interp([started_at, ended_at], *np.transpose(bytes_sent))
    return {
        "reached": float(required_hosts <= reached_at.keys()),
        "seconds": ended_at - started_at,
        "MB": float(sent_after - sent_before) / HOSTS / 1e6,
        "stall": max(longest_stall_s(times, started_at, ended_at) for times in step_times),
        "cpu": psutil.cpu_percent(),
        "steps": max(float((times < ended_at).sum()) for times in step_times),
    }


def figures(
    seed: int, method: str, scenario: str, target: float | None = None, limit_s: float = LIMIT_S, **tuned: float
) -> dict[str, float]:
    """Measure one race for analysis/run.py.

    Args:
        seed: Seeds the initial weights, the shards and the order of the samples.
        method: A key of HOST_MODULES.
        scenario: A key of SCENARIOS.
        target: The accuracy to reach, from 0 to 1, in place of the scenario's.
        limit_s: The time after which the race is abandoned.
        **tuned: The learning rate `rate`, and the method's `period`, `rank` or `upload`; see `Settings`.

    Returns:
        Whether the target was `reached`, and these measurements up to that time: the `seconds`, the `MB` that all hosts
        sent divided by HOSTS, the longest `stall` in seconds of a host that ran throughout, the `steps` of the fastest
        host, and the machine's `cpu` load in percent.

    Raises:
        GossipError: If network namespaces cannot be created, or a tool cannot be installed or started.
    """
    torch.set_num_threads(1)
    conditions = SCENARIOS[scenario]
    with machines(ROUTER + 1) as network, Lab() as lab:
        hosts = network.only(ROUTER)
        hosts.slow_down("10mbit", "15kb")
        if conditions.delay_s:
            delay(network[ROUTER], hosts, 2 * conditions.delay_s)
        start_hosts(lab, hosts, method, conditions, seed, tuned)
        return watch_race(lab.folder, hosts, conditions, target or conditions.target, limit_s)
