"""Decides whether a swarm can follow a new learning rate or length, before the owner's command is sent."""

from collections.abc import Sequence

from gossip.errors import SpecError
from gossip.swarm.description import RunDescription
from gossip.swarm.protocol.interface.messages import Phase, Update
from gossip.util.name_lists import join_first_names

SET_STEPS = "set steps"  # travels as "set samples", since a program's step counts as one sample
MEMBERS_NAMED = 5


def check_setting(name: str, value: str, description: RunDescription, members: Sequence[Update]) -> str:
    """Return what the owner should know about a valid command's effect on these live members, or "".

    Raises:
        SpecError: If the swarm cannot follow it.
    """
    if name == "set lr" and description.is_program:
        return _check_program_rate(value, [member for member in members if member.status.phase != Phase.JOINING])
    if name == SET_STEPS and not description.is_program:
        raise SpecError(f"steps={value}: the built-in trainer counts samples, and not steps; expected samples=NUMBER")
    if name in (SET_STEPS, "set samples"):
        return _check_length(name.removeprefix("set "), int(value), description, members)
    return ""


def _check_program_rate(value: str, members: Sequence[Update]) -> str:
    if not members:
        raise SpecError(f"lr={value}: no member has begun to train, so the recipe's rate is not known; try again")
    if unknown := [member.key.hex()[:8] for member in members if not member.status.peak_rate]:
        whose = "this program" if len(unknown) == len(members) else join_first_names(unknown, MEMBERS_NAMED)
        raise SpecError(
            f"lr={value}: gossip cannot see the learning rate of {whose}, so nothing was changed. It needs a PyTorch "
            "or Keras optimizer with a rate, or a state from optax.inject_hyperparams, and a gossip after 0.8.0. "
            "Change the rate in the program, and start it again"
        )
    peak = max(member.status.peak_rate for member in members)
    return f"all of the program's rates are multiplied by {float(value) / peak:.3g}, since its own peak is {peak:g}"


def _check_length(setting: str, length: int, description: RunDescription, members: Sequence[Update]) -> str:
    """Refuse a length that the run has reached, since a typo would otherwise end it permanently."""
    done = max((member.status.swarm_samples for member in members), default=0)
    if length <= done:
        raise SpecError(
            f"{setting}={length}: the swarm has trained on {done:,} {description.unit} already; "
            "expected a larger number; to end the run, use `gossip stop --run`"
        )
    if description.is_program and length > description.length:
        return (
            "a trainer or a loop over swarm.range() still ends at its own limit; "
            "if all members reach theirs first, the run ends then"
        )
    return ""
