"""Decides whether an exchange averages the optimizer's momentum along with the parameters.

Averaging momentum adds 55 % to the bytes of an exchange. It pays where nodes exchange often, because momentum covers
only about the last 1 / (1 - coefficient) steps: ten at a coefficient of 0.9.

After 400 steps four nodes with three MNIST classes each end 0.4 to 1.3 points of accuracy better with an exchange every
1 to 4 steps, and 0.4 to 1 point better with one every 8 (analysis/exchange_convergence.py). At equal bytes, with a
third fewer parameters per exchange, eight nodes with non-IID shards still end 0.3 point better; with IID shards they
end the same. On a slow connection the bytes go to parameters instead.
"""

from __future__ import annotations

import sys

from gossip.protocol.exchanging.config import DEFAULTS, PaceConfig

ALWAYS = sys.maxsize  # longer than any period


def momentum_steps_max(
    setting: str, momentum: float, has_second_moments: bool = False, config: PaceConfig = DEFAULTS.pace
) -> int:
    """Returns the longest period between exchanges, in local steps, at which they average momentum; 0 for never.

    setting: `exchange.momentum` of the experiment: "auto", "on" or "off". momentum: the optimizer's coefficient, 0 for
    an optimizer without momentum. has_second_moments: the optimizer is Adam, and these are averaged instead.
    """
    if has_second_moments and setting == "auto":
        return config.second_moments_steps_max
    if momentum <= 0.0 or setting == "off":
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
