"""Runs one host of the race as `gossip node`, with the built-in trainer slowed down to the host's step time."""

import sys
import time
from pathlib import Path

import numpy as np

import gossip
from gossip.__main__ import main
from gossip.builtin.models.layout import named_parameters, parameter_layout
from gossip.builtin.training.trainer import Trainer
from gossip.builtin.training.warmup import warm_up
from gossip.swarm.protocol.interface.events import StepsDone
from harness.race.host import HOSTS, Recorder, Settings, wait_for_message


def run_host(settings: Settings) -> None:
    recorder = Recorder(settings)
    layout = parameter_layout(gossip.experiment("spec.toml").layers)
    original_step = Trainer.step
    original_report = Trainer.report
    original_advance = Trainer.advance

    def paced_step(trainer: Trainer) -> float:
        started_at = time.time()
        if recorder.is_snapshot_due:
            recorder.save_snapshot(np.concatenate([x.ravel() for x in named_parameters(trainer.x, layout).values()]))
        recorder.finish_step(started_at)
        return original_step(trainer)

    def report_with_sleep(trainer: Trainer, loss: float, step_s: float, step_cpu_s: float) -> StepsDone:
        """Count the sleep as computing. A node limits its exchanges to a fraction of the CPU time of its steps."""
        return original_report(trainer, loss, step_s, step_cpu_s + settings.step_s)

    def advance_after_start(trainer: Trainer) -> None:
        """Skip steps until the race starts. Blocking would keep the trainer from serving its model to other hosts."""
        if Path("start").exists():
            Trainer.advance = original_advance
            trainer.begin(ramp_steps=0)  # so that the wait is not measured as a long step
        else:
            Path(f"{settings.number}.ready").touch()
            time.sleep(settings.step_s)

    Trainer.step = paced_step
    Trainer.report = report_with_sleep
    Trainer.advance = advance_after_start
    warm_up()
    recorder.wait_until_allowed_to_connect()
    source = ["--join", wait_for_message("ticket")] if settings.number else ["spec.toml"]
    shard = min(settings.number, HOSTS - 1)
    options = ["--run-dir", f"n{settings.number}", "--shard", str(shard), "--listen", f"tcp://{settings.ip}:0"]
    sys.argv = ["gossip", "node", *source, *options]
    main()
