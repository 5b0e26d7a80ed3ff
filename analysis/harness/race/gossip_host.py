"""Runs one host of the race with gossip's PyTorch interface, at its default settings."""

from gossip.swarm.mixing.warmup import warm_up
from harness.live.torch_members import join
from harness.race.host import Settings, wait_for_message, write_message
from harness.race.learner import Learner


def run_host(settings: Settings) -> None:
    learner = Learner(settings)
    warm_up()  # loading the kernels is part of the imports, which no tool pays for
    learner.recorder.wait_until_allowed_to_connect()
    ticket = wait_for_message("ticket") if settings.number else ""
    options = {"folder": f"n{settings.number}"} | ({"upload": settings.upload} if settings.upload else {})
    with join(learner.model, learner.optimizer, ticket, settings.ip, **options) as swarm:
        if settings.number == 0:
            write_message("ticket", swarm.ticket)
        learner.recorder.wait_for_start()
        while True:
            learner.step()
