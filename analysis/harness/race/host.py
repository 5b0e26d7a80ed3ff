"""The parts of a host's program that are the same for every tool: its settings, its step time and its records.

Hosts communicate with the runner through files in their common working directory, so that the links carry only the
traffic of the tool being measured.
"""

import time
from dataclasses import dataclass
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

HOSTS = 4  # the number of hosts at the start of a race
NEWCOMER = HOSTS  # the number of the host that joins later
SERVER = HOSTS + 1  # the number of the host that runs Flower's server
START_TIMEOUT_S = 600.0  # generous, because gossip may have to compile its kernels first
BATCH = 64
MOMENTUM = 0.9
STEP_S = 0.02  # the duration of a step on a host of normal speed
SNAPSHOT_EVERY_S = 0.5
POLL_EVERY_S = 0.01


@dataclass(frozen=True, kw_only=True)
class Settings:
    """The settings of one host.

    Attributes:
        method: The training method.
        number: The host's number. Host 0 is never killed, and the other hosts connect to it first.
        ip: The host's own address.
        first_ip: The address of host 0, or of Flower's server.
        seed: Seeds the order of the samples.
        rate: The learning rate, which is constant.
        step_s: The time that this host needs to compute a gradient.
        period: The time between two averages, in steps of a host of normal speed.
        rank: The rank of PowerSGD's approximation of the gradients.
        upload: The upload cap of gossip's PyTorch loop, such as "1 mbit/s"; "" for none.
    """

    method: str
    number: int
    ip: str
    first_ip: str
    seed: int
    rate: float
    step_s: float = STEP_S
    period: float = 0
    rank: float = 0
    upload: str = ""

    @property
    def local_steps(self) -> int:
        """The steps between two averages. A slow host makes fewer steps, so that the other hosts need not wait."""
        return max(1, round(self.period * STEP_S / self.step_s))


def write_message(name: str, text: str) -> None:
    """Write a file for other hosts, which never see it half written."""
    Path(f"{name}.tmp").write_text(text, encoding="utf-8")
    Path(f"{name}.tmp").replace(name)


def wait_for_message(name: str) -> str:
    """Wait until the runner or another host has written the file `name`, and return its text."""
    while not Path(name).exists():
        time.sleep(POLL_EVERY_S)
    return Path(name).read_text(encoding="utf-8")


class Recorder:
    """Gives a host's steps a fixed duration, and records their times and snapshots of the model."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._snapshot_at = 0.0

    def wait_until_allowed_to_connect(self) -> None:
        """Hold the newcomer back until its time to join. Call this after the imports, which are not measured."""
        if self._settings.number == NEWCOMER:
            Path(f"{NEWCOMER}.ready").touch()
            wait_for_message("join")

    def wait_for_start(self) -> None:
        """Report that this host is connected, and wait until all hosts are. Returns immediately during the race."""
        Path(f"{self._settings.number}.ready").touch()
        wait_for_message("start")

    @property
    def is_snapshot_due(self) -> bool:
        return time.time() >= self._snapshot_at + SNAPSHOT_EVERY_S

    def save_snapshot(self, parameters: NDArray[np.float32]) -> None:
        """Save all parameters, flattened in PyTorch's order, for the runner to evaluate."""
        self._snapshot_at = time.time()
        temporary = Path(f"{self._settings.number}.tmp")
        parameters.tofile(temporary)
        temporary.replace(f"{self._settings.number}-{self._snapshot_at:.4f}.snapshot")

    def finish_step(self, started_at: float) -> None:
        """Record a step that started at this Unix time, and sleep for the rest of its fixed duration."""
        with Path(f"{self._settings.number}.steps").open("a", encoding="utf-8") as file:
            print(started_at, file=file)
        time.sleep(max(0.0, started_at + self._settings.step_s - time.time()))
