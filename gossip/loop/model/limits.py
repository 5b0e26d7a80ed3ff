"""Divides users' models into three size classes, and rejects a model that is too large before allocating memory.

Small: peers' updates are applied to a CPU copy, which is synced with the model in a single pass. Downloads of the model
are quantized to 8 bits.

Medium: updates are also applied to a CPU copy, but it is synced a part at a time. A download holds the difference from
the starting weights.

Streamed: there is no copy, and updates are written directly to the model's tensors. A download holds a coarsely
quantized difference from the starting weights.
"""

from dataclasses import replace

from gossip.codec.lattice import Lattice
from gossip.codec.offer import MODEL_BLOCKS_MAX
from gossip.errors import SpecError
from gossip.kernels.blocks import BLOCK
from gossip.platforms.limits import available_memory
from gossip.rule import Rule
from gossip.rule.low_rank import LOW_RANK_PARAMETERS_MAX
from gossip.swarm.mixing.config import PolicyConfig
from gossip.util.units import format_bytes

SMALL_MAX = 1 << 19  # the most values that a small model has
# Models with more values than this are streamed. Smaller models get a CPU copy, because averaging with low-rank
# compression needs that copy.
STREAMED_ABOVE = LOW_RANK_PARAMETERS_MAX
STREAMED_MAX = 16_000_000_000  # the most values that a streamed model may have
COPIED_MAX = MODEL_BLOCKS_MAX * BLOCK  # the most values that a model with a CPU copy may have
# Extra memory for a streamed model, in bytes per parameter. Blocks in flight on a fast link take up to 2 more, but
# outer momentum is not used there.
STREAMED_BYTES = 0.5
COPIED_BYTES = 20  # peak extra memory for a model with a CPU copy, in bytes per parameter
# Additional bytes per parameter for outer momentum, which is momentum on the model's change over many steps.
OUTER_MOMENTUM_BYTES = 2
ADVICE = "freeze some layers, or train adapters such as LoRA"


def policy_within_memory(policy: PolicyConfig, values: int) -> PolicyConfig:
    """Return the policy for a streamed model of this size: outer momentum is turned off if memory is short."""
    if values * (STREAMED_BYTES + OUTER_MOMENTUM_BYTES) <= available_memory():
        return policy
    return replace(policy, rule=replace(policy.rule, outer_momentum=0.0))


def is_streamed(values: int, rule: Rule | None) -> bool:
    """Return whether a model is streamed, that is, exchanged in place without a copy in CPU memory.

    Args:
        values: The number of exchanged values.
        rule: The update rule. A custom rule or codec reads the whole vector, so it needs a copy. With None, the model
            is always copied.

    Raises:
        SpecError: If the model exceeds a size limit or the free memory.
    """
    should_stream = values > STREAMED_ABOVE and type(rule) is Rule and type(rule.codec) is Lattice
    values_max = STREAMED_MAX if should_stream else COPIED_MAX
    if values > values_max:
        condition = "" if should_stream else " with a rule or codec of your own"
        raise SpecError(
            f"this model trains {values:,} parameters; expected at most {values_max:,}{condition}: {ADVICE}"
        )
    needed_bytes = values * (STREAMED_BYTES if should_stream else COPIED_BYTES)
    free_bytes = available_memory()
    if needed_bytes > free_bytes:
        raise SpecError(
            f"exchanging {values:,} parameters takes {format_bytes(needed_bytes)} of memory beside the model, and "
            f"{format_bytes(free_bytes)} are free: {ADVICE}"
        )
    return should_stream
