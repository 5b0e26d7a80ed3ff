"""The Python API: train, simulate, inspect results, and control running swarms.

`import gossip` exports these names. Nothing here writes to standard output or installs signal handlers: a
KeyboardInterrupt stops all nodes that were started and propagates to the caller. Errors are raised as GossipError with
a one-sentence message. docs/reference/python.md has examples.
"""

import math
import sys
import time as clock
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from numpy.typing import NDArray

from gossip.builtin.live.node import run_node
from gossip.builtin.live.options import ExperimentOptions
from gossip.builtin.runs.finished_run import Run, open_run
from gossip.builtin.runs.trained_model import TrainedModel, open_model
from gossip.builtin.spec import Experiment, from_table, is_known, load
from gossip.builtin.spec.changed_data import with_current_data
from gossip.builtin.spec.features import with_features
from gossip.builtin.spec.members_data import Own, begin_with
from gossip.builtin.spec.own_data import experiment_for
from gossip.data.sources.from_frame import has_named_columns
from gossip.data.sources.opening import is_own_data
from gossip.data.sources.schema import INFER, ReadOptions
from gossip.deploy.local import Launcher
from gossip.errors import NetworkError, SpecError
from gossip.node.find_swarm import find_swarm
from gossip.node.options import router_options
from gossip.node.owner_client import (
    CommandResult,
    connect_client,
    find_owner_key,
    key_to_ban,
    resolve_rollback_time,
    send_owner_command,
)
from gossip.node.status import live_status_report, read_node_names
from gossip.node.swarmfile import read_swarm_file
from gossip.rule import Rule
from gossip.sim.api_calls import checked_count, run_simulation
from gossip.sim.bad_members import bad_members
from gossip.sim.conditions import Conditions
from gossip.swarm.mixing.config import PolicyConfig
from gossip.swarm.net.client import SwarmClient
from gossip.ui.listener import Listener, MemberListener, OnProgress, Progress

__all__ = ["Conditions", "Experiment", "Progress", "Run", "TrainedModel", "open_run"]  # re-exported

Images = NDArray[Any] | Sequence[Any]
Source = str | Path | Mapping[str, Any] | Experiment | Images


def experiment(
    source: Source,
    changes: Mapping[str, Any] | Images | None = None,
    *,
    nodes: int = 4,
    backbone: str = "",
    schema: str | Path | None = None,
    group: str = "",
) -> Experiment:
    """Build and validate an experiment without training it.

    Your own data are prepared in gossip's cache, and suitable settings are chosen for them.

    Args:
        source: An experiment: the name of a built-in one, a file, or a dictionary of keys. Or your own data: a path
            that `gossip train` accepts, an array of images, a list of picture files, PIL images or arrays of any sizes,
            a pair (samples, labels), or a DataFrame. Structured arrays and lists of named rows are read like a
            DataFrame.
        changes: Values to override, by key: `{"train.samples": 100_000}`. With your own data, this may be the labels
            instead; a table with a label column needs none. If `source` is a path, a string says where the labels are,
            as for `--label`.
        nodes: The number of shards into which your own data are split.
        backbone: A frozen, pretrained network before the layers: its name, a folder with its weights, or "none". By
            default, one is chosen for your own photos.
        schema: A schema file that says how to read your data, as for `--schema`.
        group: The column that identifies related samples, such as a patient's, as for `--group`.

    Returns:
        The validated experiment.

    Raises:
        GossipError: If the experiment is invalid, or the data cannot be read.

    >>> experiment({"data": {"recipe": "glyphs"}, "model": {"preset": "mlp"}}, {"train.batch": 64}).train.batch
    64
    """
    read_options = ReadOptions.from_user(schema, group)
    is_experiment_file = isinstance(source, str | Path) and (is_known(source) or not is_own_data(Path(source)))
    is_config_dict = isinstance(source, Mapping) and isinstance(changes, Mapping | None)
    if read_options != INFER and (is_experiment_file or is_config_dict or isinstance(source, Experiment)):
        raise SpecError("schema and group apply only to data of your own, not to an experiment")
    if isinstance(source, Experiment):
        if changes or backbone:
            raise SpecError("changes cannot be combined with an Experiment; give them when you create it")
        return with_current_data(source, _print_to_stderr)
    # If `changes` is not a mapping, it holds the labels or the name of the label column.
    if changes is not None and not isinstance(changes, Mapping):
        if isinstance(changes, str) and isinstance(source, str | Path) and is_own_data(Path(source)):
            return experiment_for(Path(source), changes, nodes, None, backbone, read_options)
        if isinstance(source, str | Path) or (isinstance(source, Mapping) and "data" in source):
            raise SpecError('changes: expected values by key, such as {"train.samples": 100_000}')
        return experiment_for(source, changes, nodes, None, backbone, read_options)
    if not isinstance(source, str | Path | Mapping):
        if isinstance(source, Sequence) and len(source) == 2:
            return experiment_for(source[0], source[1], nodes, changes, backbone, read_options)
        if not has_named_columns(source):  # a table holds its labels
            raise SpecError("images without labels; expected both, such as gossip.train(images, labels)")
        return experiment_for(source, None, nodes, changes, backbone, read_options)
    if not isinstance(source, Mapping) and not is_known(source) and is_own_data(Path(source)):
        return experiment_for(Path(source), None, nodes, changes, backbone, read_options)
    changes = {**(changes or {}), "model.backbone": backbone} if backbone else changes
    loaded = from_table(source, changes) if isinstance(source, Mapping) else load(source, changes)
    return with_current_data(loaded, _print_to_stderr)


def train(
    source: Source,
    changes: Mapping[str, Any] | Images | None = None,
    *,
    nodes: int = 4,
    backbone: str = "",
    schema: str | Path | None = None,
    group: str = "",
    folder: str | Path | None = None,
    data_dir: str = "",
    alone_steps: int = 0,
    on_progress: OnProgress | None = None,
) -> Run:
    """Train a swarm on this machine, with one process for each node.

    Args:
        source: The experiment or the data, as for `experiment`.
        changes: Values to override, or the labels, as for `experiment`.
        nodes: The number of nodes.
        backbone: The frozen, pretrained network, as for `experiment`.
        schema: A schema file that says how to read your data, as for `--schema`.
        group: The column that identifies related samples, such as a patient's, as for `--group`.
        folder: The run's folder. Default: runs/NAME.
        data_dir: A folder that holds the data files.
        alone_steps: If above 0, also train on each shard separately for at most this many steps, as a baseline.
        on_progress: Called with a `Progress` about once a second, and at the end.

    Returns:
        The finished run.

    Raises:
        GossipError: If the experiment is invalid, the nodes could not start, or no node finished.
    """
    spec = experiment(source, changes, nodes=checked_count(nodes), backbone=backbone, schema=schema, group=group)
    spec = spec.on_this_machine(data_dir=data_dir)
    spec = with_features(spec, _print_to_stderr)
    run_dir = Path(folder) if folder is not None else None
    listener = Listener(spec.name, on_progress)
    launcher = Launcher(spec, nodes=checked_count(nodes), run_dir=run_dir, console=listener)
    result = launcher.run_swarm(alone_steps)
    listener.show()
    return Run(launcher.run_folder.path, result)


def begin(
    data: Images | str | Path,
    labels: Images | None = None,
    *,
    on_ticket: Callable[[str], object],
    classes: Sequence[str] = (),
    time: str = "",
    backbone: str = "",
    schema: str | Path | None = None,
    group: str = "",
    share: str = "",
    without_epsilon: bool = False,
    listen: str = "",
    meet: str | Sequence[str] = (),
    open_port: bool | None = None,
    folder: str | Path | None = None,
    on_progress: OnProgress | None = None,
) -> Run:
    """Start a swarm whose members train on their own data, and take part until the run ends.

    Ctrl-C leaves the swarm, and the function then returns normally.

    Args:
        data: Images or rows, or the path of a folder or table. The data stay on this machine.
        labels: The class of each sample, or the name of the label column.
        on_ticket: Called with the ticket that others pass to `join`.
        classes: Additional classes that other members may have.
        time: How long to train. Default: until the model stops improving, for 2 to 10 minutes.
        backbone: The frozen, pretrained network, as for `experiment`.
        schema: A schema file that says how to read your data, as for `--schema`.
        group: The column that identifies related samples, such as a patient's, as for `--group`.
        share: The fraction of your data to send to all members, such as "1%". With a backbone, features are sent.
        without_epsilon: Train without privacy on data that had `--epsilon` in an earlier run.
        listen: The address on which to accept connections. Default: port 7700.
        meet: Meeting points through which others reach this node behind a router, as for `--meet`.
        open_port: Whether to ask the router to forward a port, as for `--open-port`.
        folder: The run's folder. Default: runs/NAME.
        on_progress: Called with a `Progress` about once a second, and at the end.

    Returns:
        This member's run.

    Raises:
        GossipError: If the data or an option cannot be used, or the node fails.
    """
    options = ExperimentOptions(share=share, listen=listen, **router_options(meet, open_port))
    options = replace(
        options, classes=tuple(classes), time=time, new_run_command="call gossip.begin with another folder"
    )
    local_data = replace(
        _local_data(data, labels),
        without_epsilon=without_epsilon,
        backbone=backbone,
        read_options=ReadOptions.from_user(schema, group),
    )
    options = replace(options, read_options=local_data.read_options)
    if folder is not None and read_swarm_file(Path(folder)) is not None:  # resume the swarm in this folder
        return _run_member(None, replace(options, own=local_data), folder, on_progress, on_ticket)
    spec = begin_with(local_data, classes, time)
    options = replace(options, brought=local_data.path, label=local_data.label)  # `brought`: this member's data path
    return _run_member(spec, options, folder, on_progress, on_ticket)


def join(
    ticket: str,
    data: Images | str | Path,
    labels: Images | None = None,
    *,
    same_as: Mapping[str, str] | None = None,
    backbone: str = "",
    schema: str | Path | None = None,
    group: str = "",
    share: str = "",
    without_epsilon: bool = False,
    listen: str = "",
    meet: str | Sequence[str] = (),
    open_port: bool | None = None,
    folder: str | Path | None = None,
    on_progress: OnProgress | None = None,
) -> Run:
    """Join a swarm with your own data, and take part until the run ends.

    Ctrl-C leaves the swarm, and the function then returns normally.

    Args:
        ticket: The ticket from a member of the swarm.
        data: Images or rows, or the path of a folder or table. The data stay on this machine.
        labels: The class of each sample, or the name of the label column.
        same_as: Maps your class names to the swarm's where they differ, such as `{"kitten": "cat"}`. "" means that the
            swarm has no such class.
        backbone: A folder with the weights of the swarm's backbone.
        schema: A schema file that says how to read your data, as for `--schema`.
        group: The column that identifies related samples, such as a patient's, as for `--group`.
        share: The fraction of your data to send to all members, such as "1%". With a backbone, features are sent.
        without_epsilon: Train without privacy on data that had `--epsilon` in an earlier run.
        listen: The address on which to accept connections. Default: any free port.
        meet: Meeting points through which others reach this node behind a router, as for `--meet`.
        open_port: Whether to ask the router to forward a port, as for `--open-port`.
        folder: The run's folder. Default: runs/NAME.
        on_progress: Called with a `Progress` about once a second, and at the end.

    Returns:
        This member's run.

    Raises:
        GossipError: If the swarm cannot be reached, the data do not match its model, or the node fails.
    """
    local_data = replace(
        _local_data(data, labels),
        without_epsilon=without_epsilon,
        answers=same_as or {},  # maps this member's class names to the swarm's
        backbone=backbone,
        read_options=ReadOptions.from_user(schema, group),
    )
    options = ExperimentOptions(
        ticket=ticket,
        own=local_data,
        read_options=local_data.read_options,
        share=share,
        listen=listen,
        **router_options(meet, open_port),
    )
    return _run_member(None, options, folder, on_progress)


def simulate(
    source: Source,
    changes: Mapping[str, Any] | Images | None = None,
    *,
    nodes: int = 10,
    backbone: str = "",
    preset: str | Conditions = "lan",
    seed: int = 1,
    step_s: float | None = None,
    time_s: float = math.inf,
    workload: str = "real",
    together: bool = False,
    bad: str = "",
    rule: Rule | None = None,
    folder: str | Path | None = None,
    data_dir: str = "",
    on_progress: OnProgress | None = None,
    **figures: Any,
) -> Run:
    """Train a swarm in virtual time: real nodes and real training, with a simulated network and clocks.

    Args:
        source: The experiment or the data, as for `experiment`.
        changes: Values to override, or the labels, as for `experiment`.
        nodes: The number of nodes.
        backbone: The frozen, pretrained network, as for `experiment`.
        preset: The network: "lan", "wan", "home", "hostile", or a `Conditions`.
        seed: The random seed. The same seed gives the same run.
        step_s: The duration of a training step. Default: an estimate for the project's benchmark machine.
        time_s: The limit on virtual time.
        workload: "real", "quadratic" (a very cheap objective), or "none" (nodes only exchange messages).
        together: Whether all nodes start at the same time, instead of joining a running swarm.
        bad: Malicious nodes, such as "3:flip" (docs/reference/simulate.md). The result covers only the honest nodes.
        rule: A `gossip.rule.Rule`: the update rule and codec of all nodes.
        folder: The run's folder. Default: runs/NAME.
        data_dir: A folder that holds the data files.
        on_progress: Called with a `Progress` about once a second, and at the end.
        **figures: Fields of `Conditions` that override the preset, such as `delay_s=0.08` or `loss=0.05`.

    Returns:
        The finished run.

    Raises:
        GossipError: If an argument or the experiment is invalid, or no node finished.
    """

    def build_workload(policy: PolicyConfig) -> tuple[Experiment, None]:
        spec = experiment(source, changes, nodes=checked_count(nodes), backbone=backbone).on_this_machine(
            data_dir=data_dir
        )
        return with_features(spec, _print_to_stderr), None

    return run_simulation(
        build_workload,
        ("nodes", nodes),
        preset,
        figures,
        step_s=step_s,
        time_s=time_s,
        rule=rule,
        folder=folder,
        on_progress=on_progress,
        seed=seed,
        workload=workload,
        together=together,
        bad=bad_members(bad) if bad else None,
    )


def load_model(name: str | Path) -> TrainedModel:
    """Load a trained model.

    Args:
        name: A run's folder, its name under runs/, or any model.safetensors.

    Returns:
        The model, ready for `predict` and `evaluate`.

    Raises:
        SpecError: If the model file is missing or damaged.
    """
    return open_model(name)


def connect(where: str | Path, owner_key: str | Path | None = None) -> Swarm:
    """Connect to a running swarm.

    Args:
        where: A run's folder on this machine, HOST:PORT of a member, or a ticket.
        owner_key: The owner's key file, which commands such as `pause` need. Default: the one in the run's folder.

    Returns:
        The connection. Use it as a context manager.

    Raises:
        GossipError: If no member answers.
    """
    return Swarm(str(where), Path(owner_key) if owner_key is not None else None)


class Swarm:
    """A connection to a running swarm, made by `connect`. Commands reach every running node within seconds."""

    def __init__(self, where: str, owner_key: Path | None) -> None:
        self._location = find_swarm(where)
        self._owner_key = owner_key
        if self._location.permit is None:
            raise SpecError(f"{where}: no swarm.json there, so no member can be reached; give a ticket")
        self._client: SwarmClient | None = connect_client(self._location)

    def __enter__(self) -> Swarm:
        return self

    def __exit__(self, *_: object) -> None:
        client = self._client
        self._client = None
        if client is not None:
            client.__exit__()

    @property
    def _connected_client(self) -> SwarmClient:
        if self._client is None:
            raise NetworkError("this connection is closed; call gossip.connect to open a new one")
        self._client.listen(0.01)
        if not self._client.is_linked:  # a ban disconnects all clients that are not members
            new_client = connect_client(self._location.reloaded())
            self._client.__exit__()
            self._client = new_client
        return self._client

    def status(self) -> dict[str, Any]:
        """Return the current state, as `gossip status --json` prints it: "swarm" as a whole, and "nodes"."""
        self._connected_client.refresh()
        self._connected_client.collect_names()
        return live_status_report(self._connected_client, read_node_names(self._location.run))

    def members(self) -> list[dict[str, Any]]:
        """Return a record for each node: name, state, phase, step, samples, accuracy, bytes_sent ..."""
        return self.status()["nodes"]

    def pause(self) -> CommandResult:
        """Pause training on all nodes. They stay connected.

        Returns:
            The result of the command.

        Raises:
            GossipError: If the owner's key is missing or no member answers.
        """
        return self._send_command("pause")

    def resume(self) -> CommandResult:
        """Resume training after a pause.

        Returns:
            The result of the command.

        Raises:
            GossipError: If the owner's key is missing or no member answers.
        """
        return self._send_command("resume")

    def stop(self) -> CommandResult:
        """End the run permanently: all nodes average their models, save and leave.

        Returns:
            The result of the command.

        Raises:
            GossipError: If the owner's key is missing or no member answers.
        """
        return self._send_command("stop")

    def set_learning_rate(self, peak: float) -> CommandResult:
        """Change the learning rate for the rest of the run.

        Args:
            peak: The new peak of the learning rate schedule.

        Returns:
            The result of the command.

        Raises:
            GossipError: If the argument is invalid, the owner's key is missing or no member answers.
        """
        return self._send_command("set lr", str(peak))

    def set_samples(self, samples: int) -> CommandResult:
        """Change the length of the run.

        Args:
            samples: The total number of samples that the whole swarm trains on.

        Returns:
            The result of the command.

        Raises:
            GossipError: If the argument is invalid, the owner's key is missing or no member answers.
        """
        return self._send_command("set samples", str(samples))

    def ban(self, member: str) -> CommandResult:
        """Ban a member. All earlier tickets become invalid.

        Args:
            member: The member's key, node name or display name.

        Returns:
            The result of the command. Its `ticket` lets new members join.

        Raises:
            GossipError: If the argument is invalid, the owner's key is missing or no member answers.
        """
        return self._send_command(
            "ban", key_to_ban(self._connected_client, self._location, member, read_node_names(self._location.run))
        )

    def roll_back(self, to: str) -> CommandResult:
        """Restore every node's newest checkpoint from before a point in time.

        Args:
            to: The time, such as "14:30" or "20 min ago".

        Returns:
            The result of the command.

        Raises:
            GossipError: If the argument is invalid, the owner's key is missing or no member answers.
        """
        rollback_point, _ = resolve_rollback_time(self._location.run, to, clock.time())
        return self._send_command("rollback", str(rollback_point))

    def _send_command(self, name: str, value: str = "") -> CommandResult:
        return send_owner_command(
            self._connected_client, find_owner_key(self._location, self._owner_key), name, value, run=self._location.run
        )


# -- Helpers -------------------------------------------------------------------------------------------


def _print_to_stderr(line: str) -> None:
    print(line, file=sys.stderr)


def _local_data(data: Images | str | Path, labels: Images | None) -> Own:
    if isinstance(data, str | Path):
        if not isinstance(labels, str | None):
            raise SpecError(f"labels: {data} contains its labels; expected none, or the label column's name")
        return Own(data=Path(data), label=labels or "")
    if labels is None and not has_named_columns(data):
        raise SpecError("images without labels; expected images and labels, or the path of a folder or a table")
    return Own(data=(data, labels))


def _run_member(
    spec: Experiment | None,
    options: ExperimentOptions,
    folder: str | Path | None,
    on_progress: OnProgress | None,
    on_ticket: Callable[[str], object] = lambda text: None,
) -> Run:
    """Run a node in this process. It starts a swarm with the experiment `spec`, or joins one if that is None."""
    options = replace(options, run_dir=Path(folder) if folder is not None else None)
    result = run_node(spec, options, MemberListener("this node", on_progress, on_ticket))
    swarm_fields = {"nodes": [result], "accuracy_mean": result["accuracy"], "failed": []}
    return Run(Path(result["run"]), {"by_class": {}} | result | swarm_fields)
