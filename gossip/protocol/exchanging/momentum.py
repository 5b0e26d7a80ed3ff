"""Decides whether an exchange averages the optimizer's momentum along with the parameters.

By default it does so only with a scaled learning rate. Otherwise its projections (rule/low_rank.py) are enough.
Momentum covers about the last 1 / (1 - coefficient) steps, so it pays only where exchanges are frequent.
"""

from __future__ import annotations

import sys

from gossip.protocol.exchanging.config import DEFAULTS, PaceConfig

ALWAYS = sys.maxsize  # longer than any period
MOMENTUM_COST = 1.5  # bytes with momentum over bytes without: 2 bits more for each value, both ways


def momentum_steps_max(
    setting: str, momentum: float, scales_rate: bool = False, config: PaceConfig = DEFAULTS.pace
) -> int:
    """Returns the longest period between exchanges, in local steps, at which they average momentum; 0 for never.

    setting: `exchange.momentum` of the experiment: "auto", "on" or "off". momentum: the optimizer's coefficient, 0 for
    an optimizer without momentum.
    """
    if momentum <= 0.0 or setting == "off" or (setting == "auto" and not scales_rate):
        return 0
    return ALWAYS if setting == "on" else config.momentum_steps_max


def momentum_refusal(setting: str, momentum: float, optimizer: str = "sgd") -> str:
    """Returns why `setting` is impossible with this optimizer, as the end of an error message; "" where it is possible.

    Of AdamW's moments "auto" averages the second one. Averaging the first one too destroyed training in three of three
    runs.
    """
    if setting != "on" or momentum > 0.0:
        return ""
    if optimizer == "adamw":
        return 'adamw keeps moments that must not be averaged; expected "auto" or "off", or another train.optimizer'
    return 'train.momentum = 0 leaves nothing to average; expected "auto" or "off", or a train.momentum above 0'
