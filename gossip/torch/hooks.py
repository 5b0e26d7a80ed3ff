"""Callbacks that train in a swarm with Hugging Face's Trainer or with Lightning.

    trainer = transformers.Trainer(model, args, train_dataset=data, callbacks=[gossip.torch.hooks.trainer_callback()])
    trainer = lightning.Trainer(callbacks=[gossip.torch.hooks.lightning_callback("TICKET")])

Such a trainer plans a number of steps, over which its learning rate decays. In a swarm, all members advance that plan
together. So the learning rate follows the swarm's progress, and each member trains on its shard (sharding.py).
With Accelerate, pass the results of `accelerator.prepare` to `join`.
"""

from typing import Any

from gossip.errors import MissingExtraError
from gossip.loop.launch import environment

__all__ = ["lightning_callback", "trainer_callback"]


def trainer_callback(
    ticket: str = "", *, evaluates_mean: bool = False, has_own_data: bool = False, **wishes: Any
) -> Any:
    """Create a callback that makes a `transformers.Trainer` train in a swarm.

    Args:
        ticket: The ticket of the swarm to join. Without one, a new swarm is started.
        evaluates_mean: Evaluate and save the members' current mean instead of the local model. The trainer's best
            checkpoint then holds a mean too.
        has_own_data: No other member has this dataset, so it is not sharded.
        **wishes: Further keyword arguments for `join`.

    Returns:
        The callback. Its attribute `swarm` is the `Swarm` during training, and otherwise None.

    Raises:
        MissingExtraError: If transformers is not installed.
    """
    try:
        from gossip.torch.trainers.hugging_face import GossipCallback, tolerate_datasets_folder
    except ModuleNotFoundError as error:
        raise MissingExtraError("trainer_callback needs Hugging Face's package: pip install transformers") from error
    tolerate_datasets_folder()
    ticket, has_own_data = _with_defaults(ticket, has_own_data)
    return GossipCallback(ticket, evaluates_mean, has_own_data, wishes)


def lightning_callback(
    ticket: str = "", *, evaluates_mean: bool = False, has_own_data: bool = False, **wishes: Any
) -> Any:
    """Create a callback that makes the Trainer of `lightning` or `pytorch_lightning` train in a swarm.

    Args:
        ticket: The ticket of the swarm to join. Without one, a new swarm is started.
        evaluates_mean: Validate the members' current mean instead of the local model. ModelCheckpoint then saves that
            mean.
        has_own_data: No other member has this dataset, so it is not sharded.
        **wishes: Further keyword arguments for `join`.

    Returns:
        The callback. Its attribute `swarm` is the `Swarm` during training, and otherwise None.

    Raises:
        MissingExtraError: If Lightning is not installed.
    """
    from gossip.torch.trainers.lightning import new_callback

    ticket, has_own_data = _with_defaults(ticket, has_own_data)
    return new_callback(ticket, evaluates_mean, has_own_data, wishes)


def _with_defaults(ticket: str, has_own_data: bool) -> tuple[str, bool]:
    launch = environment.current()
    return ticket or launch.join, has_own_data or bool(launch.own_data)
