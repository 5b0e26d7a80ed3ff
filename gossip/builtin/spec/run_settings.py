"""Converts an experiment (the user's settings) to the `RunSettings` that real and simulated nodes read."""

from gossip.builtin.spec.experiment import Experiment
from gossip.swarm.protocol.settings import RunSettings


def run_settings(experiment: Experiment, fragments: int) -> RunSettings:
    """Return the settings that all nodes share. `fragments` is the number of messages in a model download."""
    train, exchange = experiment.train, experiment.exchange
    return RunSettings(
        samples_total=train.samples,
        time_s=train.time_s,
        target_accuracy=train.target_accuracy,
        plateau=train.plateau,
        early_stop_after_s=train.early_stop_after_s,
        every_steps=exchange.initial_every_steps,
        blocks=exchange.initial_blocks,
        bits=exchange.bits,
        average_momentum=exchange.momentum,
        momentum=train.shared_momentum,
        has_second_moments=train.optimizer == "adamw",
        is_interval_auto=exchange.every_steps == "auto",
        are_blocks_auto=exchange.blocks == "auto",
        is_batch_auto=train.batch == "auto",
        batch=train.initial_batch,
        scales_rate=train.scaling != "none",
        counts_worth=train.scaling == "recipe",
        fragments=fragments,
        checkpoint_every_s=experiment.node.checkpoint_every_s,
        has_local_holdout=experiment.recipe.is_own,
    )
