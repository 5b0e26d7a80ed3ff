"""Decides whether an exchange also averages the optimizer's momentum.

By default, the full momentum is averaged only if the learning rate is scaled up with the number of members. Otherwise
it is enough to average low-rank projections of the momentum (rule/low_rank.py). Momentum reflects about the last
1 / (1 - coefficient) steps, so averaging it helps only if exchanges are frequent.
"""

import sys

from gossip.swarm.protocol.exchanging.config import DEFAULTS, PaceConfig

UNLIMITED_STEPS = sys.maxsize  # a limit that no interval between exchanges exceeds, so momentum is always averaged
MOMENTUM_COST = 1.5  # factor by which momentum enlarges an exchange: it adds 2 bits per value in each direction


def momentum_steps_max(
    setting: str, momentum: float, scales_rate: bool = False, config: PaceConfig = DEFAULTS.pace
) -> int:
    """Returns the longest interval between exchanges, in steps, at which momentum is still averaged; 0 for never.

    Args:
        setting: The experiment's `exchange.momentum`: "auto", "on" or "off".
        momentum: The optimizer's momentum coefficient, or 0 if it has none.
        scales_rate: Whether the learning rate is scaled with the number of members.
        config: Provides the interval for "auto".
    """
    if momentum <= 0.0 or setting == "off" or (setting == "auto" and not scales_rate):
        return 0
    return UNLIMITED_STEPS if setting == "on" else config.momentum_steps_max


def momentum_setting_error(setting: str, momentum: float, optimizer: str = "sgd") -> str:
    """Returns an explanation for the user if `setting` is invalid for this optimizer, or "" if it is valid.

    With AdamW, "auto" averages only the second moment. Averaging the first moment too makes training fail.
    """
    if setting != "on" or momentum > 0.0:
        return ""
    if optimizer == "adamw":
        return 'adamw keeps moments that must not be averaged; expected "auto" or "off", or another train.optimizer'
    return 'train.momentum = 0 leaves nothing to average; expected "auto" or "off", or a train.momentum above 0'
