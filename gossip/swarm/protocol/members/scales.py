"""Compares the *scales* of users' training loops: their learning rates, and the size of their inputs.

A member whose scales differ from most peers' by an order of magnitude is warned. The checks on peers' updates may miss
such a mistake. For example, Adam's steps have the same size whether pixels range from 0 to 1 or from 0 to 255. But the
shared model will not fit the data of a member that scales its inputs differently.

Scales also stand in for a majority while a swarm has only one or two members. A member with far too large scales makes
its weights diverge within a few steps. A newcomer does not adopt such weights, and a peer does not average with them.
"""

import math
import struct
import zlib
from collections.abc import Container, Iterable, Iterator, Mapping
from statistics import median_low
from typing import NamedTuple

SCALES_FORMAT = struct.Struct("<Heee")  # the fields of `_Decoded`
# Learning rates that differ by this factor cause a warning. A misplaced decimal point changes a rate by a factor of 10,
# whereas adapting it to the batch size rarely changes it by more than 8.
RATE_RATIO = 9.0
# Input scales that differ by this factor cause a warning. Unnormalised pixels are at least 100 times too large, whereas
# correctly normalised datasets differ only by a small factor.
INPUT_RATIO = 16.0
# A member with too high a rate has diverged if its weights are DIVERGED_GROWTH times as large as initial ones. At a
# usual rate, weights grow less than twofold in GROWTH_STEPS steps; at 100 times that rate, they grow over fivefold in
# ten steps. Healthy weights grow at most like a random walk, so later the limit rises with the root of the steps.
DIVERGED_GROWTH = 3.0
GROWTH_STEPS = 200
DRIFT_SHARE = 0.1  # of the run; rates that differ for less, as in a warm-up or at the end of a decay, are not named
REPEAT_ADVICE = "Give each member's generator of batches another seed, or divide the data with swarm.sampler()"
DRIFT_ADVICE = (
    "Let schedules follow swarm.progress; pass a ReduceLROnPlateau to swarm.agree_on(), and step it with swarm.score()"
)
DRIFT_COMPARISONS_MIN = 3  # in a row; a peer's rate may be a comparison old, which in a quick run is a long time
RATE_ROUNDING = 0.02  # of the logarithm of a peer's rate
WARM_UP_RATIO_MAX = 1000  # a schedule that is set by hand may begin this far below its peak
LOG_MAX = 128  # base-2 logarithms beyond float32's range are treated as unknown, like NaN


class _Decoded(NamedTuple):
    """The contents of `Status.scales`. Logarithms have base 2, and unknown values are NaN."""

    optimizer: int = -1  # a checksum of the optimizer's name
    log_peak_rate: float = math.nan
    log_input_rms: float = math.nan
    log_current_rate: float = math.nan


def _decode(scales: bytes) -> _Decoded:
    """Parse `Status.scales`. All values are unknown for a member that has not stated them."""
    return _Decoded(*SCALES_FORMAT.unpack_from(scales)) if len(scales) >= SCALES_FORMAT.size else _Decoded()


class Scales:
    """One member's learning rate and input scale. Each warning is given only once.

    Args:
        optimizer: The optimizer's name. Rates are compared only among members with the same one.
        rate: The peak learning rate; 0 if it is unknown.
        repeat_advice: What the user of this library can do about repeated batches.
        drift_advice: Likewise about rates that drift apart.
    """

    def __init__(
        self, optimizer: str, rate: float, repeat_advice: str = REPEAT_ADVICE, drift_advice: str = DRIFT_ADVICE
    ) -> None:
        self._repeat_advice, self._drift_advice = repeat_advice, drift_advice
        self._optimizer_checksum = zlib.crc32(optimizer.encode()) % 2**16
        self.rate = rate
        self._log_rate = _log2(rate)
        self._log_input_rms = math.nan
        self._batch_checksum = b""
        self._has_warned_of_rate = self._has_warned_of_inputs = self._has_warned_of_batches = False
        self._apart_since = math.inf  # the progress at which the current rates were first found far apart
        self._apart_count = 0  # the comparisons since

    def on_inputs(self, input_rms: float) -> None:
        """Record the root mean square of a batch. It is rounded to a power of 2 before peers see it."""
        self._log_input_rms = round(_log2(input_rms), 0)

    def on_batch(self, checksum: int) -> None:
        """Record the 32-bit checksum of one early batch, which members share only if they repeat each other's."""
        self._batch_checksum = checksum.to_bytes(4)

    def encode(self, current_rate: float = 0.0) -> bytes:
        """Serialise the scales for `Status.scales`. `current_rate` is the current learning rate, or 0 if unknown."""
        values = self._optimizer_checksum, self._log_rate, self._log_input_rms, _log2(current_rate)
        return SCALES_FORMAT.pack(*values) + self._batch_checksum

    def warnings(self, others: Iterable[bytes]) -> Iterator[str]:
        """Compare with the peers' `Status.scales`, and yield the warnings that were not given before."""
        peer_scales = [_decode(encoded) for encoded in others if len(encoded) >= SCALES_FORMAT.size]
        rates = [peer.log_peak_rate for peer in peer_scales if peer.optimizer == self._optimizer_checksum]
        whom = "the other member" if len(peer_scales) == 1 else "other members"
        if not self._has_warned_of_rate and (peer_value := _deviating_peer_median(self._log_rate, rates, RATE_RATIO)):
            self._has_warned_of_rate = True
            yield (
                f"the learning rate is {2**self._log_rate:.2g} here, and {peer_value:.2g} on {whom}. "
                "Check both for a typing error: too high a rate can spoil the model, and too low a rate "
                "adds nothing to it"
            )
        inputs = [peer.log_input_rms for peer in peer_scales]
        if not self._has_warned_of_inputs and (
            peer_value := _deviating_peer_median(self._log_input_rms, inputs, INPUT_RATIO)
        ):
            self._has_warned_of_inputs = True
            yield (
                f"the model's inputs have a root mean square of about {2**self._log_input_rms:g} here, "
                f"and {peer_value:g} on {whom}. "
                "One model cannot fit both scales: normalise the inputs in the same way everywhere"
            )

    def repeat_warnings(self, others: Iterable[bytes]) -> Iterator[str]:
        """Yield one warning if a peer has trained on the same batch at the same step."""
        checksums = [encoded[SCALES_FORMAT.size :] for encoded in others]
        if self._batch_checksum and self._batch_checksum in checksums and not self._has_warned_of_batches:
            self._has_warned_of_batches = True
            yield (
                "this member and another one draw the same batches, so one of them only repeats the other's work. "
                f"{self._repeat_advice}"
            )

    def rate_like(self, others: Iterable[bytes]) -> float:
        """Return the rate that is as far along this member's schedule as the peers' are; 0 if that is unknown."""
        rates = []
        for peer in map(_decode, others):
            is_alike = peer.optimizer == self._optimizer_checksum
            shift = self._log_rate - peer.log_peak_rate  # unknown if a peak is, as after a restart
            log_rate = peer.log_current_rate + (0.0 if is_alike and not abs(shift) > RATE_ROUNDING else shift)
            if abs(log_rate) < LOG_MAX and not log_rate > self._log_rate + math.log2(WARM_UP_RATIO_MAX):
                rates.append(2**log_rate)
        return median_low(rates or [0.0])

    def drift_warnings(self, current_rate: float, others: Iterable[bytes], progress: float) -> Iterator[str]:
        """Yield one warning if a peer's current rate stays far from ours, although both began alike."""
        own = self.encode(current_rate)
        ratios = [_rate_ratios(scales, own) for scales in others]
        apart = [now for peak, now in ratios if 1 / RATE_RATIO < peak < RATE_RATIO <= max(now, 1 / now)]
        self._apart_since = min(self._apart_since, progress) if apart else math.inf
        self._apart_count = self._apart_count + 1 if apart else 0
        is_lasting = progress > self._apart_since + DRIFT_SHARE and self._apart_count >= DRIFT_COMPARISONS_MIN
        if is_lasting and not self._has_warned_of_rate:
            self._has_warned_of_rate = True
            yield (
                f"the members' learning rates have drifted apart: {current_rate:.2g} here, and "
                f"{current_rate * apart[0]:.2g} on another member, so the model favours one member's data. "
                f"{self._drift_advice}"
            )


def is_larger(scales: bytes, other: bytes) -> bool:
    """Return whether one `Status.scales` has a learning rate or inputs an order of magnitude above another's."""
    return _has_higher_rate(scales, other) or _input_ratio(scales, other) >= INPUT_RATIO


def do_scales_differ(first: bytes, second: bytes) -> bool:
    """Return whether either `Status.scales` is an order of magnitude above the other."""
    return is_larger(first, second) or is_larger(second, first)


def with_normalised_inputs(scales: bytes) -> bytes:
    """Return `scales` with inputs of size 1 if their size is unknown, as it is before a member's first step."""
    decoded = _decode(scales)
    if len(scales) < SCALES_FORMAT.size or not math.isnan(decoded.log_input_rms):
        return scales
    return SCALES_FORMAT.pack(*decoded._replace(log_input_rms=0.0))


def has_diverged(peer_scales: bytes, local_scales: bytes, growth: float, steps: int) -> bool:
    """Return whether a peer's scales have spoilt its model, whose weights have grown `growth`-fold in `steps` steps.

    Neither sign is enough alone: weights also grow in a long healthy run, and the smaller scales may be the wrong ones.
    A newcomer can only guess the size of its own inputs, so large inputs count only if the weights have grown as much.
    """
    if _has_higher_rate(peer_scales, local_scales):
        return growth >= DIVERGED_GROWTH * math.sqrt(max(1.0, steps / GROWTH_STEPS))
    return growth >= _input_ratio(peer_scales, with_normalised_inputs(local_scales)) >= INPUT_RATIO


def suspected_peers(
    local_scales: bytes, peer_scales: Mapping[bytes, bytes], ignored: Container[bytes] = ()
) -> list[bytes]:
    """Return the keys of the peers whose scales would explain why their models are far from ours.

    These are the peers with larger scales, unless they are a majority. In a swarm of two, either member may be the one
    with the mistake, so a peer with smaller scales is suspected too. For a peer that we have `ignored` already, a high
    current rate is enough, since its loop may have raised the rate during the run.
    """
    is_suspected = do_scales_differ if len(peer_scales) == 1 else is_larger
    keys = [
        key
        for key, scales in peer_scales.items()
        if is_suspected(scales, local_scales)
        or (key in ignored and _rate_ratios(scales, local_scales)[1] >= RATE_RATIO)
    ]
    return keys if 2 * len(keys) <= 1 + len(peer_scales) else []


def _has_higher_rate(scales: bytes, other: bytes) -> bool:
    """Return whether both the peak rate and, if it is known, the current rate are an order of magnitude higher.

    The current rates alone differ that much during a newcomer's warm-up, and the peak rates still after a correction.
    """
    peak_ratio, current_ratio = _rate_ratios(scales, other)
    return peak_ratio >= RATE_RATIO and not current_ratio < RATE_RATIO


def _rate_ratios(scales: bytes, other: bytes) -> tuple[float, float]:
    """Return the ratios of two members' peak rates and current rates; NaN if unknown, or if their optimizers differ."""
    first = _decode(scales)
    second = _decode(other)
    if first.optimizer != second.optimizer:
        return math.nan, math.nan
    return _ratio(first.log_peak_rate, second.log_peak_rate), _ratio(first.log_current_rate, second.log_current_rate)


def _input_ratio(scales: bytes, other: bytes) -> float:
    """Return the ratio of two members' input sizes; NaN if one of them is unknown."""
    return _ratio(_decode(scales).log_input_rms, _decode(other).log_input_rms)


def _ratio(log: float, other_log: float) -> float:
    return 2 ** (log - other_log) if abs(log - other_log) < LOG_MAX else math.nan


def _deviating_peer_median(local_log: float, peer_logs: Iterable[float], ratio: float) -> float:
    """Return the median of the peers' values that differ from the local value by a factor of at least `ratio`.

    Returns 0 unless most peers differ that much. The first two arguments are base-2 logarithms, but the result is not.
    """
    finite_logs = [value for value in peer_logs if abs(value) < LOG_MAX]
    deviating_logs = [value for value in finite_logs if abs(value - local_log) >= math.log2(ratio)]
    return 2 ** median_low(deviating_logs) if 2 * len(deviating_logs) > len(finite_logs) else 0.0


def _log2(value: float) -> float:
    return math.log2(value) if 0.0 < value < math.inf else math.nan
