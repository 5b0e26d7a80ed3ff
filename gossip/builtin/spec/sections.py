"""The sections of an experiment file: keys, types, ranges and defaults.

Rules that span several sections, and the texts of errors, are in gossip.builtin.spec.experiment. Each key's
`description` completes the error message "expected ...". `make reference` builds the manual from these descriptions and
the docstrings below. These keys precede all sections:

name: The name of the run and of its folder.
seed: The random seed of the initial model, the shards and all other random choices.
owner: The public key of the owner, who can pause and stop the swarm, and ban members.
"""

import math
from pathlib import Path
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from gossip.data.augmentation import AUGMENT_EXPECTED, Augmentation, parse_augment
from gossip.data.sample import SAMPLE_EXPECTED
from gossip.node.machine import MachineSettings
from gossip.swarm.protocol.exchanging.batch_size import BATCH_MAX
from gossip.swarm.protocol.settings import INITIAL_BLOCKS, INITIAL_EVERY_STEPS
from gossip.util.units import parse_duration


class DataSpec(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Which data set, and how it is split into shards.

    recipe: The data set: `glyphs`, `mnist`, `cifar10-jpg`, or prepared data of your own.
    partition: How samples are divided into shards: at random, with uneven shares of the classes, or k classes each.
    shards: The number of shards. Start at least as many nodes, or some shards are never used.
    sample: Trains on a part of the data, in which each class keeps its share.
    share: The part of all data that every node trains on besides its own shard. It helps with non-IID shards.
    """

    recipe: Annotated[str, Meta(min_length=1, description="a recipe's name or the path of its .toml")] = "glyphs"
    partition: Annotated[
        str, Meta(description='"iid", "dirichlet(alpha)" with alpha > 0, or "classes(k)" with k >= 1')
    ] = "iid"
    shards: Annotated[int, Meta(ge=1, le=100_000, description="a whole number from 1 to 100000")] = 4
    sample: Annotated[str | int, Meta(description=f'{SAMPLE_EXPECTED}; "" for all of the training data')] = ""
    # Off by default, because data may be private. With non-IID shards it helps more than any change
    # of the exchange: Zhao et al., "Federated Learning with Non-IID Data", 2018, arXiv:1806.00582.
    share: Annotated[str | int, Meta(description=f'{SAMPLE_EXPECTED}, which all nodes train on; "" for none')] = ""


class ModelSpec(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The network: a preset's name, or its layers in order.

    preset: A network that comes with gossip. Give either this or `layers`.
    layers: The network's layers, from the input to the classes.
    backbone: Turns photos into features: `dinov2-small`, `mobilenetv3-large`, or a folder with the weights of one.
    backbone_sha256: Ensures that all nodes use the same backbone.
    init: A trained model, relative to this file. Layers of the same size are copied, and the others start at random.
    init_sha256: Ensures that all nodes start from the same model.
    freeze: The parts of the model that are neither trained nor sent.
    torch: The tensors of a program, in a `spec.toml` that version 0.8.0 or earlier wrote. Such a file is no experiment.
    """

    preset: Annotated[str, Meta(description="a preset's name, such as mlp or lenet")] = ""
    layers: Annotated[
        tuple[str, ...], Meta(max_length=256, description='a list like ["dense 128", "relu", "dense 10"]')
    ] = ()
    backbone: Annotated[
        str, Meta(max_length=1024, description="a frozen, pretrained network before the layers, such as dinov2-small")
    ] = ""
    backbone_sha256: Annotated[
        str,
        Meta(pattern=r"^([0-9a-f]{64})?\Z", description="64 hex digits, of its weights; filled in for you"),
    ] = ""
    init: Annotated[str, Meta(max_length=1024, description="the path of a model.safetensors to begin with")] = ""
    init_sha256: Annotated[
        str, Meta(pattern=r"^([0-9a-f]{64})?\Z", description="64 hex digits, the SHA-256 of init; filled in for you")
    ] = ""
    freeze: Annotated[
        tuple[Annotated[str, Meta(min_length=1, max_length=64)], ...],
        Meta(max_length=256, description='a list of patterns like ["conv*", "0.*"], of layers or parameters'),
    ] = ()
    torch: Annotated[tuple[str, ...], Meta(max_length=4096, description="a list of tensors")] = ()


class TrainSpec(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Local SGD on every node, and the criteria that end the run: it ends as soon as one of them holds.

    samples: The length of the run.
    time: The time limit. Time in which no node trains, as after Ctrl-Z, does not count.
    target_accuracy: Ends the run when a majority of the nodes have reached this accuracy.
    plateau: Ends the run immediately when a majority of the nodes stop improving. A full run has up to 40 evaluations.
    early_stop_after: Early stopping that lowers the learning rate first, and works with non-IID data too.
    steps_per_s: Slows the built-in trainer down, so that exchanges keep up with a tiny model.
    batch: The number of samples in a step. With `"auto"`, each node chooses it by its speed.
    optimizer: The optimizer of each node's local steps.
    learning_rate: The peak learning rate, between a linear warm-up and a cosine decay over the swarm's progress.
    scaling: Whether more members raise the learning rate, and whether `samples` counts what their steps are worth.
    momentum: The momentum coefficient of `sgd`, `nesterov`, `deflated` and `muon`.
    weight_decay: How strongly each step pulls the weights towards zero.
    prior_precision: Raises `weight_decay` to this divided by all members' training samples, but not above 0.04.
    init_samples: The samples that `model.init` has learnt from. The more there were, the nearer to it the weights stay.
    clip: Gradient clipping: a longer gradient is scaled down to this norm.
    label_smoothing: Softens the targets of the loss, against overconfidence.
    class_weights: How samples are drawn. `"auto"` balances classes only on a member whose own data are skewed.
    augment: Random changes to each training image.
    warmup: The length of the learning rate's linear warm-up.
    """

    samples: Annotated[
        int, Meta(ge=1, le=10**15, description="a whole number from 1: samples the whole swarm trains on")
    ] = 2_000_000
    time: Annotated[
        str, Meta(description='how long the run may last, such as "90 s", "30 min", "2 h" or "3 days"; "" for no limit')
    ] = ""
    target_accuracy: Annotated[
        float, Meta(ge=0, le=1, description="a fraction from 0 to 1 on held-out samples; 0 for no target")
    ] = 0.0
    plateau: Annotated[
        int,
        Meta(
            ge=0, le=1000, description="early stopping: how many evaluations without progress end the run; 0 for never"
        ),
    ] = 0
    early_stop_after: Annotated[
        str,
        Meta(description='a time such as "2 min", after which the run ends once it stops improving; "" for never'),
    ] = ""
    steps_per_s: Annotated[
        float,
        Meta(ge=0, le=1e6, description="the most steps that a node makes in a second, up to 1000000; 0 for no limit"),
    ] = 0.0
    batch: Annotated[
        Annotated[int, Meta(ge=1, le=65_536)] | Literal["auto"],
        Meta(description='a whole number from 1 to 65536, or "auto"'),
    ] = 32
    optimizer: Annotated[
        Literal["sgd", "nesterov", "deflated", "muon", "adamw"],
        Meta(description='"sgd", "nesterov", "deflated", "muon" or "adamw" (which needs a learning_rate near 0.001)'),
    ] = "sgd"
    learning_rate: Annotated[float, Meta(gt=0, le=100, description="a number above 0, at most 100")] = 0.1
    scaling: Annotated[
        Literal["none", "members", "recipe"],
        Meta(
            description='"recipe", where learning_rate and samples are those of one node; "members", where only '
            'learning_rate is; or "none"'
        ),
    ] = "none"
    momentum: Annotated[float, Meta(ge=0, lt=1, description="a number from 0 to below 1, not used by adamw")] = 0.9
    weight_decay: Annotated[float, Meta(ge=0, le=1, description="a number from 0 to 1")] = 0.0
    prior_precision: Annotated[float, Meta(ge=0, le=1e6, description="a number from 0 to 1000000, not for adamw")] = 0.0
    init_samples: Annotated[
        int, Meta(ge=0, le=10**15, description="a whole number; 0 lets the weights move freely")
    ] = 0
    clip: Annotated[
        float,
        Meta(ge=0, le=1e6, description="the largest norm a gradient may have, from 0 to 1000000; 0 for no clipping"),
    ] = 0.0
    label_smoothing: Annotated[
        float, Meta(ge=0, lt=1, description="the share of a label that is spread over all classes, 0 to below 1")
    ] = 0.0
    class_weights: Annotated[
        Literal["auto", "balanced", "none"],
        Meta(description='"balanced" to train on all classes equally often, "none", or "auto"'),
    ] = "auto"
    augment: Annotated[
        tuple[str, ...], Meta(max_length=8, description=f"{AUGMENT_EXPECTED}; [] for images as they are")
    ] = ()
    # Nodes that begin at the full learning rate drift apart in their first steps, and need the rest of the run to agree
    # again. This warm-up raises accuracy by 0.4 to 0.7 percentage points for gossip and for local SGD, and by 0.2 for
    # all-reduce, whose models cannot drift apart. In runs that are five times as long, the gain is 0.1 to 0.2 points.
    warmup: Annotated[float, Meta(ge=0, lt=1, description="the share of the run, 0 to below 1")] = 0.2

    @property
    def time_s(self) -> float:
        """The time limit of the run; inf for none."""
        return parse_duration(self.time) if self.time else math.inf

    @property
    def early_stop_after_s(self) -> float:
        """The seconds of training after which early stopping is enabled, or inf if it is never enabled."""
        return parse_duration(self.early_stop_after) if self.early_stop_after else math.inf

    @property
    def step_s_min(self) -> float:
        """The shortest time from one step to the next; 0 for no limit."""
        return 1 / self.steps_per_s if self.steps_per_s else 0.0

    @property
    def initial_batch(self) -> int:
        """The initial batch size. With "auto" it is also the batch size for which the learning rate is meant."""
        return 32 if self.batch == "auto" else self.batch

    @property
    def augmentation(self) -> Augmentation:
        """The parsed `augment` setting. Raises SpecError for an unknown entry."""
        return parse_augment(self.augment)

    @property
    def batch_max(self) -> int:
        """The largest batch size that a node may use."""
        return BATCH_MAX if self.batch == "auto" else self.batch

    @property
    def shared_momentum(self) -> float:
        """The coefficient of the momentum that nodes can average, or 0 for AdamW, whose momentum is not averaged."""
        return 0.0 if self.optimizer == "adamw" else self.momentum


class ExchangeSpec(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """How often two nodes average their models, which fraction of the parameters they send, and at what precision.

    method: The quantization of exchanged values. `"auto"` means 4 bits.
    every_steps: The period between exchanges. With `"auto"`, each node derives it from the update rule and its costs.
    blocks: The fraction of the model in one exchange. With `"auto"`, each node chooses it together with the period.
    momentum: `"auto"` averages projections of the momentum, or the second moments of `adamw`; `"off"` neither.
        `"on"` averages each offered block's momentum instead, at 2 bits. So does `"auto"` with `scaling = "members"`,
        while exchanges are at most 4 steps apart.
    """

    method: Annotated[
        Literal["auto", "3-bit", "4-bit", "8-bit"],
        Meta(description='"auto", "3-bit", "4-bit" or "8-bit": the precision of each sent parameter'),
    ] = "auto"
    every_steps: Annotated[
        Annotated[int, Meta(ge=1, le=100_000)] | Literal["auto"],
        Meta(description='a whole number from 1, in local steps, or "auto"'),
    ] = "auto"
    blocks: Annotated[
        Annotated[float, Meta(gt=0, le=1)] | Literal["auto"],
        Meta(description='a number above 0, at most 1: the share of the model offered; or "auto"'),
    ] = "auto"
    momentum: Annotated[
        Literal["auto", "on", "off"],
        Meta(description='"auto", "on" or "off": whether the optimizer\'s momentum is averaged too'),
    ] = "auto"

    @property
    def bits(self) -> int:
        """Bits sent per parameter.

        "auto" means 4 bits. At equal traffic, 3 bits give an accuracy that is 0.1 to 0.2 percentage points lower, and
        8 bits need twice the bytes per parameter.
        """
        return 4 if self.method == "auto" else int(self.method[0])

    @property
    def initial_every_steps(self) -> int:
        """The initial number of local steps between exchanges, before the node has measured anything."""
        return INITIAL_EVERY_STEPS if self.every_steps == "auto" else self.every_steps

    @property
    def initial_blocks(self) -> float:
        """The initial share of the model to offer, before the node has measured anything."""
        return INITIAL_BLOCKS if self.blocks == "auto" else self.blocks


class NodeSpec(MachineSettings, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Settings of one machine. They are never hashed and never sent. A command's options override them.

    listen: The first node's listening address; `0.0.0.0` includes IPv6. Later nodes use a free port or `--listen`.
    advertise: The addresses at which others reach this node, if they differ from `listen`.
    data_dir: Where gossip looks for the data set first.
    data_memory: Limits the chunks of data that this node keeps in memory.
    data_disk: Limits the chunks of data that this node stores. A chunk that no other member has is never deleted.
    upload: Caps the bandwidth of this node's uploads.
    backup: A folder for the model and newest checkpoint, or a command to copy the model: `rclone copy {file} remote:`.
    threads: The number of training threads.
    checkpoint_every_s: How often the node saves its state. A crash loses about this much training at most.
    """

    data_dir: Annotated[str, Meta(description="a folder that holds the data files")] = ""
    data_memory: Annotated[
        str, Meta(description='memory for a prepared data set, such as "2 GB"; "" for a quarter of what is free')
    ] = ""
    data_disk: Annotated[
        str, Meta(description='disk space for a prepared data set, such as "20 GB"; "" for no limit')
    ] = ""
    backup: Annotated[
        str, Meta(description="a folder, or a command with {file} in it, that takes copies of the checkpoints")
    ] = ""
    threads: Annotated[
        Annotated[int, Meta(ge=1, le=64)] | Literal["auto"],
        Meta(description='a whole number from 1 to 64, or "auto" for this node\'s share of the cores'),
    ] = "auto"
    checkpoint_every_s: Annotated[
        float, Meta(ge=1, le=86_400, description="seconds between two checkpoints, 1 to 86400")
    ] = 60.0

    @property
    def data_folder(self) -> str:
        """`data_dir` as an absolute path, for processes with a different working directory; "" for none."""
        return self.data_dir and str(Path(self.data_dir).expanduser().absolute())
