"""Runs one host of the race with hivemind: local updates, which are averaged as float16.

hivemind's default timeouts suit rounds of a minute on the internet, so they are shortened to suit rounds of seconds.
Its uniform 8-bit compression is not used, because it clips the largest weights in every round.
"""

import multiprocessing
import time
from unittest import mock

import torch

from harness.race.host import BATCH, HOSTS, NEWCOMER, Settings, wait_for_message, write_message
from harness.race.learner import Learner

multiprocessing.set_start_method("fork")  # hivemind was written for this, Python's default until 3.14
# hivemind decorates two functions with TorchScript, which PyTorch no longer has. The race calls neither.
with mock.patch.object(torch.jit, "script", lambda function: function, create=True):
    import hivemind
    from hivemind.compression import Float16Compression
    from hivemind.optim.progress_tracker import ProgressTracker

REPORT_EVERY_S = 0.5
# hivemind divides the averaging among the hosts in parts. With its default of 512 kB, one host would get nearly the
# whole model, and its link would be too slow to receive the other hosts' copies in time.
PART_BYTES = 2**15


def throttle_progress_reports(tracker: ProgressTracker) -> None:
    """Publish this host's progress only a few times a second, and at the start of each round.

    hivemind signs and publishes a report after every step. With short steps that takes half a core for each host, and
    the hosts of the race share one machine.
    """
    publish = tracker.should_report_progress.set
    published_at = 0.0

    def publish_if_due() -> None:
        nonlocal published_at
        if time.time() >= published_at + REPORT_EVERY_S or not tracker.local_progress.samples_accumulated:
            published_at = time.time()
            publish()

    tracker.should_report_progress.set = publish_if_due


def run_host(settings: Settings) -> None:
    learner = Learner(settings)
    learner.recorder.wait_until_allowed_to_connect()
    dht = hivemind.DHT(
        [wait_for_message("address")] if settings.number else None,
        host_maddrs=[f"/ip4/{settings.ip}/tcp/0"],
        nat_port_map=False,
        wait_timeout=1.0,
        start=True,
    )
    if settings.number == 0:
        write_message("address", str(dht.get_visible_maddrs()[0]))
    learner.optimizer = hivemind.Optimizer(
        dht=dht,
        run_id="race",
        optimizer=learner.optimizer,
        batch_size_per_step=BATCH,
        target_batch_size=round(settings.period * HOSTS * BATCH),
        use_local_updates=True,
        state_averaging_compression=Float16Compression(),
        load_state_compression=Float16Compression(),
        matchmaking_time=1.0,
        next_chunk_timeout=2.0,
        averaging_timeout=5.0,
        averager_opts={"request_timeout": 0.5, "target_group_size": HOSTS, "part_size_bytes": PART_BYTES},
        tracker_opts={"default_refresh_period": 0.5, "max_refresh_period": 1.0},
        verbose=True,
    )
    throttle_progress_reports(learner.optimizer.tracker)
    if settings.number == NEWCOMER:
        learner.optimizer.load_state_from_peers()
    learner.recorder.wait_for_start()
    while True:
        epoch = learner.optimizer.local_epoch
        learner.step()
        if learner.optimizer.local_epoch > epoch:
            # The next step would wait for the average too. Waiting here lets the runner evaluate the average itself.
            learner.optimizer.state_averager.step(wait_for_delayed_updates=True)
            learner.save_snapshot()
