"""The options of a node with the built-in trainer, and those of them that a restart reuses."""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from gossip.builtin.privacy.gaussian import Budget
from gossip.builtin.spec import Experiment
from gossip.builtin.spec.members_data import Own
from gossip.builtin.spec.sections import NodeSpec
from gossip.data.partition import shard_of_key
from gossip.data.sources.schema import INFER, ReadOptions
from gossip.errors import SpecError
from gossip.node.options import NodeOptions
from gossip.node.start import machine_settings
from gossip.swarm.net.addresses import NONE

# Options that are saved and reused after a restart ("brought" is the path of the member's own data). The shard is saved
# too. The experiment's [node] section is read again, since it may have been edited.
SAVED_OPTIONS = ("name", "data_dir", "upload", "advertise", "listen", "share", "brought")


@dataclass(frozen=True, slots=True, kw_only=True)
class ExperimentOptions(NodeOptions):
    """The command-line options of a node with the built-in trainer."""

    shard: int | None = None
    data_dir: str = ""
    key_file: Path | None = None
    follow: bool = False  # stop the node when standard input closes, that is, when its parent process exits
    waits_for_others: bool = False  # start training only after a line has arrived on standard input
    on_run_folder: Callable[[Path], object] = lambda run: None  # called with the run folder once it is chosen
    own: Own | None = None  # this member's own data
    brought: str = ""  # the absolute path of this member's own data; a restart finds its run by this path
    share: str = ""  # the fraction of this member's data that is sent to all members, such as "1%"
    budget: Budget | None = None  # the differential privacy budget; None keeps the budget of the previous start
    without_epsilon: bool = False  # use own data unprotected, even if they had a budget in an earlier run
    # Options with which the founder describes its data. In a new run they are already part of the experiment. A restart
    # compares them with the saved values, or reuses the saved values.
    classes: tuple[str, ...] = ()
    time: str = ""
    label: str = ""
    read_options: ReadOptions = INFER
    cleared: tuple[str, ...] = ()  # the names of options given as "", whose saved values a restart drops
    new_run_command: str = ""  # the command that starts a new run with these options; shown in error messages

    @property
    def remedy(self) -> str:
        """Advice to append to an error about an option that cannot change during a run."""
        return (
            f"for a new run: {self.new_run_command}"
            if self.new_run_command
            else "for a new run, choose another --run-dir"
        )


def shard_for(experiment: Experiment, options: ExperimentOptions, key: bytes) -> int:
    """Return the shard that the options name, or else derive it from the key. Raises SpecError if it does not exist."""
    shards = experiment.data.shards
    if options.shard is None:
        return shard_of_key(key, experiment.seed, shards)
    if options.shard >= shards:
        raise SpecError(f"--shard {options.shard}: this experiment has shards 0 to {shards - 1}")
    return options.shard


def options_to_save(options: ExperimentOptions, machine: NodeSpec, endpoint: str) -> dict[str, Any]:
    """Return the options to save in run.json for a restart, with the listening `endpoint` that the peers know."""
    is_endpoint_from_experiment = not options.listen and not machine.endpoint.endswith(":0")
    listen = "" if is_endpoint_from_experiment else endpoint.replace("[::]", "*") or NONE  # "*" also works without IPv6
    router = {"meet": list(options.meet), "open_port": options.open_port}
    # "listen_asked" is the configured endpoint, whose port may differ from the port that the node got.
    placement = {"listen": listen, "listen_asked": machine.endpoint, "shard": options.shard}
    budget = {"budget": [options.budget.epsilon, options.budget.delta]} if options.budget else {}
    return {key: getattr(options, key) for key in SAVED_OPTIONS} | router | placement | budget


def machine_for(options: ExperimentOptions, experiment: Experiment | None, *, joins: bool) -> NodeSpec:
    """Merge the options into the experiment's [node] section."""
    section = machine_settings(options, experiment.node if experiment else NodeSpec(), joins=joins)
    return section.with_overrides(data_dir=options.data_dir)
