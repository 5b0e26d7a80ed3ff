"""The three size classes of users' models, and the refusal of those that are too large, before memory is allocated.

class       exchanges work on                   transfers                           the run ends
small       a copy, synced in one go            8 bits                              with exchanges
medium      a copy, synced bucket by bucket       differences from starting weights   by download, in a small swarm
streamed    the tensors themselves              coarse differences                  by download
"""

from __future__ import annotations

from dataclasses import replace

from gossip.codec.lattice import Lattice
from gossip.codec.offer import MODEL_BLOCKS_MAX
from gossip.errors import SpecError
from gossip.kernels.blocks import BLOCK
from gossip.mixing.config import PolicyConfig
from gossip.platforms.limits import available_memory
from gossip.rule import Rule
from gossip.rule.low_rank import MODEL_MAX

SMALL_MAX = 1 << 19  # the most values that a small model has
STREAMED_ABOVE = MODEL_MAX  # larger models are streamed; the others are copied, which low-rank averaging needs
STREAMED_MAX = 16_000_000_000
COPIED_MAX = MODEL_BLOCKS_MAX * BLOCK
STREAMED_BYTES = 0.5  # peak extra memory for each value of a streamed model
COPIED_BYTES = 20  # the same for a copied model
ANCHOR_BYTES = 2  # further memory for each value, if outer momentum is used
ADVICE = "freeze some layers, or train adapters such as LoRA"


def within_memory(policy: PolicyConfig, values: int) -> PolicyConfig:
    """Return the policy for a streamed model of this size: outer momentum is turned off if memory is short."""
    if values * (STREAMED_BYTES + ANCHOR_BYTES) <= available_memory():
        return policy
    return replace(policy, rule=replace(policy.rule, outer_momentum=0.0))


def is_streamed(values: int, rule: Rule | None) -> bool:
    """Return whether a model is streamed, that is, exchanged in place without a copy in CPU memory.

    Args:
        values: The number of exchanged values.
        rule: The update rule. A custom rule or codec reads the whole vector, so it needs a copy. None forces one.

    Raises:
        SpecError: If the model exceeds a size limit or the free memory.
    """
    streams = values > STREAMED_ABOVE and type(rule) is Rule and type(rule.codec) is Lattice
    values_max = STREAMED_MAX if streams else COPIED_MAX
    if values > values_max:
        condition = "" if streams else " with a rule or codec of your own"
        raise SpecError(
            f"this model trains {values:,} parameters; expected at most {values_max:,}{condition}: {ADVICE}"
        )
    needed = values * (STREAMED_BYTES if streams else COPIED_BYTES)
    free = available_memory()
    if needed > free:
        raise SpecError(
            f"exchanging {values:,} parameters takes {needed / 1e9:.2f} GB of memory beside the model, and "
            f"{free / 1e9:.2f} GB are free: {ADVICE}"
        )
    return streams
