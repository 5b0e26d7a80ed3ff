"""Warns a member whose learning rate or input scale differs from most peers' by an order of magnitude.

The checks on the size of peers' updates may miss such a mistake. For example, Adam's steps have the same size whether
pixels range from 0 to 1 or from 0 to 255. But the shared model will not fit the data of a member that scales its inputs
differently.
"""

from __future__ import annotations

import math
import struct
import zlib
from collections.abc import Iterable, Iterator
from statistics import median_low

# A checksum of the optimizer's name, then log2 of each of the peak rate, the inputs' root mean square and the current
# rate. Unknown values are NaN.
SCALES_FORMAT = struct.Struct("<Heee")
# Learning rates that differ by this factor cause a warning. A misplaced decimal point changes a rate by a factor of 10,
# whereas adapting it to the batch size rarely changes it by more than 8.
RATE_RATIO = 9.0
# Input scales that differ by this factor cause a warning. Unnormalised pixels are at least 100 times too large, whereas
# correctly normalised datasets differ only by a small factor.
INPUT_RATIO = 16.0
# Newcomers download the first member's model, so ignoring that member later cannot undo the harm of its mistake.
RESTART_ADVICE = (
    "If the mistake is on the member that started the swarm, the others have copied its spoilt model: "
    "correct it, and start a new swarm with fresh=True"
)


class Scales:
    """One member's learning rate and input scale. Each warning is given only once.

    Args:
        optimizer: The optimizer's name. Rates are compared only among members with the same one.
        rate: The peak learning rate; 0 if it is unknown.
    """

    def __init__(self, optimizer: str, rate: float) -> None:
        self._optimizer_checksum = zlib.crc32(optimizer.encode()) % 2**16
        self._log_rate = _log2(rate)
        self._log_input_rms = math.nan
        self._has_warned_of_rate = self._has_warned_of_inputs = False

    def on_inputs(self, input_rms: float) -> None:
        """Record the root mean square of a batch. It is rounded to a power of 2 before peers see it."""
        self._log_input_rms = round(_log2(input_rms), 0)

    def encode(self, current_rate: float = 0.0) -> bytes:
        """Serialise the scales for `Status.scales`. `current_rate` is the current learning rate, or 0 if unknown."""
        return SCALES_FORMAT.pack(self._optimizer_checksum, self._log_rate, self._log_input_rms, _log2(current_rate))

    def warnings(self, others: Iterable[bytes]) -> Iterator[str]:
        """Compare with the peers' `Status.scales`, and yield the warnings that were not given before."""
        peer_scales = [SCALES_FORMAT.unpack_from(encoded) for encoded in others if len(encoded) >= SCALES_FORMAT.size]
        rates = [rate for optimizer, rate, *_ in peer_scales if optimizer == self._optimizer_checksum]
        if not self._has_warned_of_rate and (peer_value := _deviating_peer_median(self._log_rate, rates, RATE_RATIO)):
            self._has_warned_of_rate = True
            yield (
                f"the learning rate is {2**self._log_rate:.2g} here, and {peer_value:.2g} on other members. "
                "Check both for a typing error: too high a rate can spoil the model, and too low a rate "
                f"adds nothing to it. {RESTART_ADVICE}"
            )
        inputs = [size for _, _, size, _ in peer_scales]
        if not self._has_warned_of_inputs and (
            peer_value := _deviating_peer_median(self._log_input_rms, inputs, INPUT_RATIO)
        ):
            self._has_warned_of_inputs = True
            yield (
                f"the model's inputs have a root mean square of about {2**self._log_input_rms:g} here, "
                f"and {peer_value:g} on other members. "
                f"One model cannot fit both scales: normalise the inputs in the same way everywhere. {RESTART_ADVICE}"
            )


def is_rate_too_high(peer_scales: bytes, local_scales: bytes) -> bool:
    """Return whether a peer's current learning rate is an order of magnitude above ours."""
    if min(len(peer_scales), len(local_scales)) < SCALES_FORMAT.size:
        return False
    (peer_optimizer, *_, peer_rate) = SCALES_FORMAT.unpack_from(peer_scales)
    (optimizer, *_, rate) = SCALES_FORMAT.unpack_from(local_scales)
    return bool(peer_optimizer == optimizer and peer_rate - rate >= math.log2(RATE_RATIO))


def _deviating_peer_median(local_log: float, peer_logs: Iterable[float], ratio: float) -> float:
    """Return the median of the peers' values that differ from the local value by a factor of at least `ratio`.

    Returns 0 unless most peers differ that much. The first two arguments are base-2 logarithms, but the result is not.
    """
    finite_logs = [value for value in peer_logs if abs(value) < 128]  # drops NaN, and values beyond float32's range
    deviating_logs = [value for value in finite_logs if abs(value - local_log) >= math.log2(ratio)]
    return 2 ** median_low(deviating_logs) if 2 * len(deviating_logs) > len(finite_logs) else 0.0


def _log2(value: float) -> float:
    return math.log2(value) if 0.0 < value < math.inf else math.nan
