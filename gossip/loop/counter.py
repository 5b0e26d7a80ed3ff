"""Chooses the counts of a loop that follows the swarm, and so skips the counts that other members have made."""

import itertools

# A loop stops at each multiple of an interval, which is at least this many times its distance from the swarm. Otherwise
# its stops would keep it from catching up. Binary intervals are the rarer ones in programs, so they get fewer stops.
DECIMAL_SPACING = 2
BINARY_SPACING = 8


def next_count(count: int, target: int, period: int = 1) -> int:
    """Return the count after `count`, as near to the swarm's `target` as possible.

    Programs log, evaluate and save when `count % 100` or `(count + 1) % 100` is 0. So the result skips neither a round
    count nor the one before it.

    Args:
        count: The loop's last count.
        target: The count that the swarm's progress corresponds to.
        period: The loop's iterations for each optimizer step. Only whole periods are skipped, so that the loop
            accumulates as many gradients as ever.
    """
    gap = max(1, target - count)
    decimals = (digit * 10**power for power in itertools.count() for digit in (5, 10))
    decimal = next(interval for interval in decimals if interval >= DECIMAL_SPACING * gap)
    binary = 1 << (BINARY_SPACING * gap - 1).bit_length()
    stop = min(max(count + 1, count + interval - 1 - count % interval) for interval in (decimal, binary))
    return count + 1 + (min(count + gap, stop) - count - 1) // period * period
