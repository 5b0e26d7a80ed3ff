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

SMALL_MAX = 1 << 19  # values
STREAMED_ABOVE = MODEL_MAX  # values; a smaller model has a copy, which low-rank averaging needs
STREAMED_MAX, COPIED_MAX = 16_000_000_000, MODEL_BLOCKS_MAX * BLOCK
STREAMED_BYTES, COPIED_BYTES = 0.5, 20  # of memory for each value, at most
ANCHOR_BYTES = 2  # more, for outer momentum
ADVICE = "freeze some layers, or train adapters such as LoRA"


def within_memory(policy: PolicyConfig, values: int) -> PolicyConfig:
    """For a streamed model with so many values: without outer momentum, if the memory for it is not free."""
    if values * (STREAMED_BYTES + ANCHOR_BYTES) <= available_memory():
        return policy
    return replace(policy, rule=replace(policy.rule, outer_momentum=0.0))


def is_streamed(values: int, rule: Rule | None) -> bool:
    """For a model with so many exchanged values. Raises SpecError if it is beyond a limit, or the memory that is free.

    A user's own rule or codec is given the whole vector, so it needs a copy. rule: None asks for a copy too.
    """
    streams = values > STREAMED_ABOVE and type(rule) is Rule and type(rule.codec) is Lattice
    if values > (most := STREAMED_MAX if streams else COPIED_MAX):
        why = "" if streams else " with a rule or codec of your own"
        raise SpecError(f"this model trains {values:,} parameters; expected at most {most:,}{why}: {ADVICE}")
    if (needed := values * (STREAMED_BYTES if streams else COPIED_BYTES)) > (free := available_memory()):
        raise SpecError(
            f"exchanging {values:,} parameters takes {needed / 1e9:.2f} GB of memory beside the model, and "
            f"{free / 1e9:.2f} GB are free: {ADVICE}"
        )
    return streams
