"""A sweep's worker process, which trains one trial at a time on one core. `pool.py` starts it.

The worker reads JSON lines from standard input: first the configuration that all trials share, then one line per trial,
or {"give_up": key} to stop the current trial. It writes one line per evaluation, and one when a trial ends. When
standard input closes, the process exits immediately, because it has nothing to save.
"""

import json
import os
import queue
import sys
import threading
import traceback
from dataclasses import asdict
from typing import Any, BinaryIO

from gossip.apps.sweep.trial import Outcome, Split, TrialEvaluation, build_trial_trainer, run_trial, split
from gossip.apps.sweep.trials import BaseConfig, Trial, base_from_json
from gossip.data.store import load_dataset
from gossip.errors import GossipError
from gossip.kernels.denormals import flush_denormals
from gossip.platforms.pipes import take_standard_input
from gossip.util.strict_json import strict_json


def serve() -> None:
    """Train trials until standard input ends."""
    try:
        _serve()
    except Exception:
        traceback.print_exc()
        sys.stderr.flush()
        # A thread is still reading standard input, so a normal exit would abort the interpreter and hide the error.
        os._exit(1)


def _serve() -> None:
    messages: queue.SimpleQueue[dict[str, Any]] = queue.SimpleQueue()
    stop_keys: list[str] = []  # keys of trials to stop: filled by the reading thread, checked between steps
    stdin = os.fdopen(take_standard_input(), "rb")
    threading.Thread(target=_read, args=(stdin, messages, stop_keys), daemon=True).start()
    flush_denormals()
    sweep_config = messages.get()
    base = base_from_json(sweep_config["base"])
    experiment = base.common_experiment()  # the experiment whose data and seed all trials share
    data_split: Split | None = None
    while True:
        trial = Trial(**messages.get())
        try:
            data_split = data_split or split(experiment, load_dataset(experiment.recipe, sweep_config["data_dir"]))
            _train(base, trial, data_split, stop_keys)
        except GossipError as error:
            _send(trial, {"end": "failed", "why": str(error)})


def _train(base: BaseConfig, trial: Trial, data_split: Split, stop_keys: list[str]) -> None:
    experiment = base.experiment(trial.point, trial.seed)
    trainer = build_trial_trainer(experiment, data_split, base.common_experiment().seed)
    # Taken from the shared experiment, so that all trials are ranked by the same metric.
    is_balanced = base.common_experiment().train.class_weights == "balanced"

    def report(result: TrialEvaluation | Outcome) -> None:
        _send(trial, asdict(result))

    report(run_trial(trainer, base.sample_budget(experiment), report, lambda: trial.key in stop_keys, is_balanced))


def _send(trial: Trial, message: dict[str, Any]) -> None:
    print(strict_json({"key": trial.key, **message}), flush=True)


def _read(stream: BinaryIO, messages: queue.SimpleQueue[dict[str, Any]], stop_keys: list[str]) -> None:
    for line in stream:
        message = json.loads(line)
        if "give_up" in message:
            stop_keys.append(message["give_up"])
        else:
            messages.put(message)
    os._exit(0)
