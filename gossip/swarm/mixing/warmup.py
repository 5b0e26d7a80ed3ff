"""Compiles the kernels that average models, or loads them from the cache, so that their first use does not stall."""

from collections.abc import Callable

import numpy as np

from gossip.codec.difference import decode_difference, encode_difference
from gossip.kernels import copies, mirroring
from gossip.kernels.blocks import BLOCK, add_to_rows
from gossip.kernels.compiling import on_first_compilation
from gossip.rule import low_rank
from gossip.rule.outer_momentum import OuterMomentum
from gossip.swarm.mixing.array_store import ArrayStore, ExternalOptimizerState
from gossip.swarm.mixing.config import TrustConfig
from gossip.swarm.mixing.replica import Replica, exchange
from gossip.swarm.mixing.trust import Trust
from gossip.swarm.mixing.update import Update
from gossip.util.garbage import collector_paused


def warm_up(on_compiling: Callable[[], object] = lambda: None) -> None:
    """Compile or load the kernels. `on_compiling` is called once if any must be compiled, which takes a while."""
    with on_first_compilation(on_compiling), collector_paused():
        _run_kernels()


def _run_kernels() -> None:
    """Run every kernel once, by averaging two tiny models: first with momentum, then with the compact encoding."""
    low_rank.warm_up()
    ones = np.ones(BLOCK, np.float32)
    mirroring.sync(*np.zeros((3, 1), np.float32))
    sketch = np.zeros((1, BLOCK // copies.GROUP), np.float32)
    arguments = ones[None].copy(), np.zeros(1, np.int32), sketch, ones, ones.copy(), ones.copy()
    copies.open_blocks(*arguments, np.empty(1, np.float32))
    copies.close_blocks(*arguments, np.empty(1, np.int32))
    for kernel in copies.read_tensor, copies.add_to_tensor:
        kernel(ones.copy(), 0, np.zeros(1, np.int32), ones[None].copy())
    copies.scale_squares(ones.copy(), ones, 0, np.zeros(1, np.int32), sketch, sketch, np.float32(0))
    copies.sketch_blocks(ones[None], ones, sketch)
    decode_difference(encode_difference(ones[None], 1, False).body, 1)
    trust = Trust(TrustConfig())
    trust.on_gradient(ones, 1.0)
    outer_momentum = OuterMomentum(1)
    block = np.zeros(1, np.int32)
    add_to_rows(ones, block, outer_momentum.step(block, ones[None], 0.5))
    for dtype in (np.int8, np.float32):
        outer_momentum.on_update(block, np.ones((1, BLOCK), dtype), np.ones(1, np.float32))
        trust.accepted_share(
            Update(b"", np.zeros(1, np.int32), np.ones((1, BLOCK), dtype), np.ones(1, np.float32), 1.0)
        )
    first, second = (Replica(ArrayStore(np.ones(BLOCK, np.float32), ExternalOptimizerState(ones))) for _ in range(2))
    exchange(first, second, 1.0, with_moments=True)
    exchange(first, second, 1.0, is_compact=True)
    fragment = first.downloads.fragment(0)  # a piece of the model, as a joining node downloads it
    assert fragment is not None
    second.downloads.load(np.zeros(1, np.int32), fragment.values, fragment.range_codes)
