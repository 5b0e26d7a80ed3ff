"""The built-in trainer's learning rate, as a function of the run's progress and of the batch size."""

import math

# The learning rate grows linearly with the batch size up to this multiple of the initial size, and with its square root
# beyond that.
LINEAR_SCALING_RATIO_MAX = 4.0


def batch_rate_factor(batch: int, initial_batch: int) -> float:
    """Return the factor on the learning rate for a batch that differs from the usual size.

    Up to LINEAR_SCALING_RATIO_MAX, the factor is linear in the batch size (Goyal et al. 2017, arXiv 1706.02677), so
    that a sample has the same weight in a batch of any size.
    """
    ratio = batch / initial_batch
    return (
        ratio
        if ratio <= LINEAR_SCALING_RATIO_MAX
        else LINEAR_SCALING_RATIO_MAX * math.sqrt(ratio / LINEAR_SCALING_RATIO_MAX)
    )


def learning_rate_at(progress: float, peak: float, warmup: float) -> float:
    """Return the scheduled learning rate: a linear warm-up to `peak`, then half a cosine down to 0.

    The cosine is the one of Loshchilov & Hutter, "SGDR: Stochastic Gradient Descent with Warm Restarts" (ICLR 2017,
    arXiv 1608.03983), without restarts. Progress is counted over all nodes, so a node that joins late uses the same
    rate as its peers.

    Args:
        progress: The run's progress. It is clipped to [0, 1], since a swarm's estimate may run a little past that.
        peak: The highest learning rate.
        warmup: The share of the run spent warming up, 0 <= warmup < 1; with 0 the run starts at `peak`.
    """
    progress = min(max(progress, 0.0), 1.0)
    if progress < warmup:
        return peak * progress / warmup
    return peak * 0.5 * (1.0 + math.cos(math.pi * (progress - warmup) / (1.0 - warmup)))
