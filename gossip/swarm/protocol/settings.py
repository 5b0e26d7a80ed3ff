"""Immutable settings of the protocol, for a whole run and for a single node."""

import math
from dataclasses import dataclass, fields, replace
from typing import Any

from gossip.swarm.protocol.chunks.transfer import NO_CHUNKS, ChunkSettings
from gossip.swarm.protocol.exchanging.config import DEFAULTS, ExchangeConfig
from gossip.swarm.protocol.newcomers.resuming import Resumed
from gossip.swarm.protocol.run_state.swarm_keys import NO_KEYS, SavedSwarmKeys

# Where a node begins, before it has measured anything.
INITIAL_EVERY_STEPS = 4  # local steps between two exchanges
INITIAL_BLOCKS = 0.25  # the share of the model to offer


@dataclass(frozen=True, slots=True, kw_only=True)
class RunSettings:
    """Settings that all nodes of a run share. They follow from a program's description, or from an experiment."""

    samples_total: int  # the run ends after this many samples, counted over all nodes
    time_s: float = math.inf  # the run ends after this time
    target_accuracy: float = 0.0  # the run ends at this accuracy; 0 disables this limit
    plateau: int = 0  # the run ends after this many evaluations without improvement; 0 disables this limit
    early_stop_after_s: float = math.inf  # after this run time, the run ends early if the model stops improving
    every_steps: int  # local steps between two exchanges
    blocks: float  # fraction of the model's parameter blocks that one exchange sends
    bits: int = 4  # bits per parameter in an exchange
    average_momentum: str = "off"  # whether exchanges also average the optimizer's momentum: auto | on | off
    momentum: float = 0.0  # the optimizer's momentum coefficient
    has_second_moments: bool = False  # the optimizer is Adam, so exchanges average second moments instead of momentum
    is_interval_auto: bool = False  # whether `every_steps` is only an initial value, which is tuned during the run
    are_blocks_auto: bool = False  # the same for `blocks`
    is_batch_auto: bool = False  # the same for `batch`
    batch: int = 32
    scales_rate: bool = False  # whether the learning rate, given for one node, is scaled up with the swarm's size
    counts_worth: bool = False  # whether `samples_total` is given for one node too, so that a sample may count less
    fragments: int  # number of messages in which a joining node downloads the model
    checkpoint_every_s: float = 60.0
    has_local_holdout: bool = False  # each node tests the model on samples that only it has
    thresholds: ExchangeConfig = DEFAULTS  # tuning constants of exchanges; only simulations override them

    def for_codec(self, bits: float) -> RunSettings:
        """Returns these settings for a custom codec that uses `bits` per parameter. If `bits` is 0, nothing changes."""
        return replace(self, bits=math.ceil(bits)) if bits else self

    def for_node(self, **node_fields: Any) -> NodeSettings:
        """Returns the settings of one node: the run's settings plus `node_fields`."""
        return NodeSettings(**{field.name: getattr(self, field.name) for field in fields(RunSettings)}, **node_fields)


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeSettings(RunSettings):
    """Settings of one node, from the experiment and the command line."""

    key: bytes  # public key, 32 bytes
    address: str  # the address that peers dial; "" for a node that only dials out
    seeds: tuple[tuple[bytes, str], ...]  # (key, address) of members to join through; empty for the first node
    display_name: str = ""  # the user's display name, under which other members credit this node
    asks_for_names: bool = False  # whether it needs the names of all members, for its record of the run
    incarnation: int = 0  # version number of this node's membership; must be higher after each restart
    waits_for_others: bool = False  # whether the node delays training until it gets the event `AllAreReady`
    keys: SavedSwarmKeys = NO_KEYS  # the swarm's secret keys that this node knows
    resumed: Resumed | None = None  # state from a checkpoint, whose weights the trainer has already loaded
    # Whether the node runs inside a user's PyTorch loop, with the user's optimizer. Optimizer state is then averaged
    # only with peers that use the same kind of optimizer.
    has_own_optimizer: bool = False
    may_have_lost_run: bool = False  # whether it may have founded this swarm before, and has lost its disk since
    has_shared_secret: bool = False  # every member then has the owner's rights, and the first may have lost its disk
    expects_other_data: bool = False  # whether the user of a loop has said that other members will bring their own data
    scales: bytes = b""  # the first value of `Status.scales`, which a newcomer needs to choose its donors
    # Digests of our initial weights, one for each of the `fragments` of a model download. If a peer started from the
    # same weights, it sends only the differences from them.
    start_digests: tuple[bytes, ...] = ()
    # Whether the model is a PyTorch model too large to copy in memory, which is exchanged in place.
    is_streamed: bool = False
    parameters: int = 0  # number of model parameters that exchanges may send; 0 if unknown
    upload_bytes_per_s: float = math.inf  # a cap on everything this node sends
    shared: tuple[bytes, ...] = ()  # serialised samples that this node shares with all members
    is_private: bool = False  # differential privacy: `shared` holds only noised per-class sums
    chunks: ChunkSettings = NO_CHUNKS  # for a data set that is downloaded while the node trains
