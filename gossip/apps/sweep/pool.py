"""A pool of worker processes that train trials in parallel, one core each.

It only manages processes and messages; sweep.py schedules the trials. Workers exit with this process
(process/attached.py).
"""

import json
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from gossip.apps.sweep.trials import Trial
from gossip.errors import GossipError
from gossip.platforms.process.attached import AttachedProcesses, send_line
from gossip.platforms.process.processes import last_lines
from gossip.util.strict_json import strict_json


@dataclass(slots=True, eq=False)
class _Worker:
    process: subprocess.Popen[bytes]
    log: Path
    trial: Trial | None = None

    def send(self, message: dict[str, Any]) -> None:
        send_line(self.process, strict_json(message).encode())


@dataclass(slots=True)
class Pool:
    """Up to `size` workers, started on demand. Each first receives `sweep_config`, the settings of all trials."""

    sweep_config: dict[str, Any]
    size: int
    logs: Path  # the folder for the workers' standard error
    _started_count: int = 0
    _workers: dict[str, _Worker] = field(default_factory=dict)
    _processes: AttachedProcesses = field(default_factory=AttachedProcesses)

    @property
    def has_free_worker(self) -> bool:
        return len(self.running_trials) < self.size

    @property
    def running_trials(self) -> list[Trial]:
        """The trials that are being trained."""
        return [worker.trial for worker in self._workers.values() if worker.trial is not None]

    def start(self, trial: Trial) -> None:
        """Have a worker train a trial. Call it only while `has_free_worker`."""
        worker = (
            next((candidate for candidate in self._workers.values() if candidate.trial is None), None)
            or self._start_worker()
        )
        worker.trial = trial
        worker.send(asdict(trial))

    def stop_trial(self, trial: Trial) -> None:
        """Stop a trial before its next step. Nothing happens if it has ended."""
        for worker in self._workers.values():
            if worker.trial == trial:
                worker.send({"give_up": trial.key})

    def read(self, timeout_s: float) -> Iterator[tuple[Trial, dict[str, Any]]]:
        """Yield (trial, message) for each message from the workers, waiting at most `timeout_s`.

        If a worker process has died, its trial gets the message {"end": "failed", ...}.
        """
        for name, line in self._processes.read(timeout_s):
            worker = self._workers[name]
            trial = worker.trial
            if line is None:
                del self._workers[name]
                if trial is None:
                    continue
                reasons = [f"its process ended with status {worker.process.returncode}", *last_lines(worker.log)[-1:]]
                message = {"key": trial.key, "end": "failed", "why": ": ".join(reasons)}
            else:
                message = json.loads(line)
            assert trial is not None and message["key"] == trial.key
            if "end" in message:
                worker.trial = None
            yield trial, message

    def close(self) -> None:
        """Kill all workers."""
        self._processes.kill()
        self._workers.clear()

    def _start_worker(self) -> _Worker:
        name = f"worker-{self._started_count}"
        log = self.logs / f"{name}.log"
        self._started_count += 1
        try:
            process = self._processes.start(name, [sys.executable, "-m", "gossip", "sweep", "worker"], log, threads=1)
        except OSError as error:
            raise GossipError(f"{log}: cannot start a worker ({error.strerror})") from error
        worker = self._workers[name] = _Worker(process, log)
        worker.send(self.sweep_config)
        return worker
