"""Immutable settings of the protocol: those shared by a run, and those of a single node."""

from __future__ import annotations

import math
from dataclasses import dataclass, fields, replace
from typing import Any

from gossip.protocol.chunks.transfer import NO_CHUNKS, ChunkSettings
from gossip.protocol.exchanging.config import DEFAULTS, ExchangeConfig
from gossip.protocol.newcomers.resuming import Resumed
from gossip.protocol.run_state.swarm_keys import NO_KEYS, SavedSwarmKeys


@dataclass(frozen=True, slots=True, kw_only=True)
class RunSettings:
    """Settings that all nodes of a run share. `spec/run_settings.py` makes them from an experiment."""

    samples_total: int  # the run ends after this many samples, counted over all nodes
    time_s: float = math.inf  # the run ends after this time
    target_accuracy: float = 0.0  # the run ends at this accuracy; 0 for none
    plateau: int = 0  # the run ends after this many evaluations without progress; 0 for never
    early_stop_after_s: float = math.inf  # from then on the run ends once the common model stops improving
    every_steps: int  # local steps between two exchanges
    blocks: float  # share of the model in one exchange
    bits: int = 4  # bits per parameter in an exchange
    last_bits: int = 4  # bits per parameter in the final averaging
    average_momentum: str = "off"  # exchange.momentum: auto | on | off
    momentum: float = 0.0  # the optimizer's coefficient
    has_second_moments: bool = False  # the optimizer is Adam: exchanges average these instead of momentum
    is_interval_auto: bool = False  # "auto": every_steps is only the initial value
    are_blocks_auto: bool = False  # "auto": blocks is only the initial value
    is_batch_auto: bool = False  # "auto": batch is only the initial value
    batch: int = 32
    scales_rate: bool = False  # the learning rate is that of one node, and grows with the swarm
    warmup: float = 0.0  # the fraction of the run in which the learning rate rises to its peak
    has_batch_norm: bool = False  # a scaled learning rate tolerates more distance between such models
    fragments: int  # the number of fragments in which a newcomer receives the model
    checkpoint_every_s: float = 60.0
    has_local_holdout: bool = False  # each node tests the model on samples that only it has
    thresholds: ExchangeConfig = DEFAULTS  # only simulations override the defaults

    def for_codec(self, bits: float) -> RunSettings:
        """Returns these settings for a codec that uses `bits` per parameter. With 0, the experiment's value stays.

        The final averaging plans by message size, for which such a codec reserves one more bit (codec/compressor.py).
        """
        return replace(self, bits=math.ceil(bits), last_bits=math.ceil(bits) + 1) if bits else self

    def for_node(self, **node_fields: Any) -> NodeSettings:
        """Returns the settings of one node: the run's settings plus `node_fields`."""
        return NodeSettings(**{field.name: getattr(self, field.name) for field in fields(RunSettings)}, **node_fields)


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeSettings(RunSettings):
    """Settings of one node, from the experiment and the command line."""

    key: bytes  # public key, 32 bytes
    address: str  # the address that others dial; "" for a node that only dials out
    seeds: tuple[tuple[bytes, str], ...]  # (key, address) of members to join through; empty for the first node
    display_name: str = ""  # the user's display name, under which other members credit this node
    incarnation: int = 0  # higher than any that this key has used before
    waits_for_others: bool = False  # do not train before `AllAreReady`
    keys: SavedSwarmKeys = NO_KEYS  # the swarm's secret keys that this node knows
    resumed: Resumed | None = None  # from a checkpoint, which the trainer has already loaded
    has_own_optimizer: bool = False  # a user's own loop; optimizer state is averaged only between matching optimizers
    start_digests: tuple[bytes, ...] = ()  # digests of our initial weights, by fragment, to download only differences
    is_streamed: bool = False  # a large model of a user's loop, whose trainer computes the final mean (loop/means.py)
    parameters: int = 0  # parameters of the model that exchanges may send; 0 if unknown
    upload_bytes_per_s: float = math.inf  # a cap on everything this node sends
    shared: tuple[bytes, ...] = ()  # serialised samples that this node shares with all members
    is_private: bool = False  # differential privacy: `shared` holds only noised per-class sums
    chunks: ChunkSettings = NO_CHUNKS  # for a data set that is downloaded while the node trains
