"""The state of a deployment, kept on the user's own machine in .gossip-deploy/NAME/.

A deployment is a swarm on a set of ssh hosts. The folder holds state.json, the owner's key, the experiment, and
gossip's wheel. The wheel is kept so that hosts added later install the same code.

state.json has mode 0600 because it contains a ticket. It records only which nodes should run where. Commands query the
hosts to find out what is actually running.
"""

import contextlib
import hashlib
import re
import time
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path

import msgspec

from gossip.builtin import spec
from gossip.builtin.spec import Experiment
from gossip.data.chunks import MANIFEST
from gossip.deploy.ssh.features import copy_features
from gossip.deploy.ssh.hostfile import Host
from gossip.deploy.ssh.program import Program
from gossip.errors import SpecError, writing_to
from gossip.node.folder import RunLock
from gossip.platforms.locks import is_locked
from gossip.swarm.identity.owner import OwnerKey, load_owner_key
from gossip.util.git_ignore import keep_out_of_git, write_secret_file

VERSION = 2
NODES_MAX = 1_000
SAVED_MARKER = "saved"
NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,31}")


class Options(msgspec.Struct, frozen=True, kw_only=True):
    """How to reach the hosts, and how to install gossip on them."""

    python: str = "python3"
    wheelhouse: str = ""
    system_site_packages: bool = False
    data_dir: str = ""
    ssh_options: tuple[str, ...] = ()


class PlannedNode(msgspec.Struct, frozen=True, kw_only=True):
    """A node that should run."""

    name: str  # n0, n1, ...
    host: str  # the host's label
    slot: int  # the node's number on its host, from 0
    shard: int


class Deployment(msgspec.Struct, kw_only=True):
    """The contents of state.json: a swarm's hosts, and the nodes planned on them."""

    version: int = VERSION
    name: str
    spec_hash: str  # of the experiment, which names its owner; for a program, of the owner's public key alone
    options: Options
    hosts: list[Host]
    nodes: list[PlannedNode]
    has_begun: bool = False  # whether the first node has been started; later nodes join its swarm
    ticket: str = ""
    unreached: list[str] = []  # labels of hosts that have never answered, so nothing is installed there
    rented_at: list[tuple[str, str]] = []  # (cloud, zone or region) pairs in which rented machines may still exist
    program: Program | None = None  # a user's program, which runs in place of an experiment
    files_hash: str = ""  # of the project's files when the program's members last began; "" if unknown
    earlier_runs: int = 0  # how many runs of a program came before the current one (next_run.py)

    @property
    def run_id(self) -> str:
        """Tells this run from the deployment's other runs, and from those of other deployments."""
        return f"{self.spec_hash[:16]}-{self.earlier_runs}"

    def host(self, label: str) -> Host:
        return next(host for host in self.hosts if host.label == label)

    @property
    def ticket_lifetime(self) -> str:
        """How long new tickets are valid. Batch jobs get longer, because a job may wait in its queue for weeks."""
        return "30 days" if any(host.queue for host in self.hosts) else "1 day"

    @property
    def is_one_cluster(self) -> bool:
        """Whether all nodes are batch jobs. Such jobs find each other without a ticket, and one creates the swarm."""
        return all(host.queue for host in self.hosts)

    def root_on(self, host: Host) -> str:
        """Return the deployment's folder on a host."""
        return f"~/.gossip/{self.name}/{host.label}"

    def nodes_on(self, host: Host) -> list[PlannedNode]:
        return [node for node in self.nodes if node.host == host.label]

    def plan(self, host: Host, shards: int) -> None:
        """Add a host, or more slots to a known host, and plan a node for each slot. Raises SpecError.

        Nodes get the first free names; node nK trains on shard K modulo `shards`.
        """
        if host.label in self.unreached:  # nothing is installed there yet, so a mistyped line may be corrected
            self.forget_unreached(except_for=set(self.unreached) - {host.label})
        is_known = any(other.label == host.label for other in self.hosts)
        node_count = len(self.nodes_on(host))
        if host.slots < node_count:
            raise SpecError(
                f"{host.target}: {node_count} nodes are deployed there, slots={host.slots} would be fewer; "
                "run gossip deploy down --purge first"
            )
        if len(self.nodes) + host.slots - node_count > NODES_MAX:
            raise SpecError(f"more than {NODES_MAX} nodes in one deployment; use fewer slots")
        self.hosts = [host if other.label == host.label else other for other in self.hosts]
        if not is_known:
            self.hosts.append(host)
            self.unreached.append(host.label)
        used_names = {node.name for node in self.nodes}
        free_numbers = (number for number in range(NODES_MAX) if f"n{number}" not in used_names)
        for slot, number in zip(range(node_count, host.slots), free_numbers, strict=False):
            self.nodes.append(PlannedNode(name=f"n{number}", host=host.label, slot=slot, shard=number % shards))

    def mark_reached(self, labels: Collection[str]) -> None:
        """Record that these hosts have answered."""
        self.unreached = [label for label in self.unreached if label not in labels]

    def forget_unreached(self, except_for: Collection[str] = ()) -> None:
        """Remove the hosts that have never answered, which may be typos, and their nodes. Keep `except_for`."""
        removed = [label for label in self.unreached if label not in except_for]
        self.hosts = [host for host in self.hosts if host.label not in removed]
        self.nodes = [node for node in self.nodes if node.host not in removed]
        self.unreached = [label for label in self.unreached if label not in removed]


class StateFolder:
    """The folder of one deployment on this machine."""

    def __init__(self, base: Path, name: str) -> None:
        if not NAME.fullmatch(name):
            raise SpecError(f"--name {name!r}: expected 1 to 32 letters, digits, '.', '_' or '-'")
        self.path = base / name
        self.name = name
        self.file = self.path / "state.json"
        self.spec = self.path / "spec.toml"
        self.wheels = self.path / "wheel"
        self.owner_key = self.path / "owner.key"
        self.features = self.path / "features"  # precomputed backbone features, which are sent to the hosts
        self.backups = self.path / "kept"  # run folders fetched from rented machines, by host label
        self.last_collected = self.path / "collected.txt"  # names the folder that `collect` has filled last

    @classmethod
    def existing(cls, base: Path, name: str) -> StateFolder:
        """Return the deployment of this name in `base`; without a name, the only one. Raises SpecError."""
        names = ", ".join(sorted(file.parent.name for file in base.glob("*/state.json")))
        if name:
            state = cls(base, name)
            if state.path.is_dir():  # `gossip deploy up` creates the folder before it writes state.json
                return state
            hint = f"known here: {names}" if names else "begin it with gossip deploy up"
            raise SpecError(f"no deployment {name} in {base}; {hint}")
        if not names:
            raise SpecError(f"no deployment in {base}; begin one with gossip deploy up")
        if "," in names:
            raise SpecError(f"several deployments in {base}: {names}; say which with --name")
        return cls(base, names)

    def exists(self) -> bool:
        return self.file.is_file()

    def is_saved(self, label: str) -> bool:
        """Return whether a host's backup is complete: it was made while no node ran, and none has started since."""
        return (self.backups / label / SAVED_MARKER).exists()

    def set_saved(self, label: str, is_saved: bool) -> None:
        """Record whether a host's backup is complete. Raises OSError."""
        marker = self.backups / label / SAVED_MARKER
        if is_saved:
            marker.parent.mkdir(parents=True, exist_ok=True)
            marker.touch()
        else:
            marker.unlink(missing_ok=True)

    def load(self) -> Deployment:
        """Read state.json. Raises SpecError."""
        try:
            deployment = msgspec.json.decode(self.file.read_bytes(), type=Deployment)
        except OSError as error:
            raise SpecError(
                f"no deployment {self.name} ({self.file}: {error.strerror}); begin it with gossip deploy up"
            ) from error
        except msgspec.DecodeError as error:
            raise SpecError(f"{self.file}: cannot be read ({error}); was it written by another version?") from error
        if deployment.version != VERSION:
            raise SpecError(
                f"{self.file}: version {deployment.version}, expected {VERSION}; use the version of gossip"
                " that wrote it"
            )
        return deployment

    def save(self, deployment: Deployment) -> None:
        """Write state.json atomically, readable by this user only. Raises SpecError."""
        text = msgspec.json.format(msgspec.json.encode(deployment), indent=1) + b"\n"
        with writing_to(self.file, "make room, or set GOSSIP_DEPLOY_STATE to another folder"):
            self.path.mkdir(parents=True, exist_ok=True, mode=0o700)
            keep_out_of_git(self.path, "*")
            write_secret_file(self.file, text)

    def with_owner_key(self, experiment: Experiment) -> Experiment:
        """Return the experiment with an owner.

        If the experiment names no owner, use the key in this folder, creating it if necessary. Raises GossipError.
        """
        # An older gossip may have started this deployment. Reset the [train] keys that it lacked, so that the
        # experiment's hash still matches the deployment's.
        experiment = experiment.as_begun(self.spec)
        return experiment if experiment.owner else experiment.owned_by(self.owner())

    def owner(self) -> str:
        """Return the public half of the owner's key in this folder, which is created if necessary."""
        if not self.owner_key.exists():
            OwnerKey.new().save(self.owner_key)
        return load_owner_key(self.owner_key).public

    def plan(self, experiment: Experiment, options: Options, hosts: Sequence[Host]) -> None:
        """Plan this experiment on these hosts, in addition to those already planned, and save. Raises SpecError."""
        experiment = self.with_owner_key(experiment)
        deployment = self.build_plan(experiment, options, hosts)
        self.write_experiment_files(experiment)
        self.save(deployment)

    def build_plan(self, job: Experiment | Program, options: Options, hosts: Sequence[Host]) -> Deployment:
        """Return the deployment with these hosts added, without saving it.

        An experiment must have an owner. A program may change, so that a mistake in it can be corrected; its
        owner's key is created here if necessary.

        Raises:
            SpecError: If the job or the hosts conflict with the existing deployment.
        """
        if isinstance(job, Program):
            spec_hash, shards = hashlib.sha256(self.owner().encode()).hexdigest(), 1
        else:
            spec_hash, shards = job.hash.hex(), job.data.shards
        if self.exists():
            deployment = self.load()
            if deployment.spec_hash != spec_hash:
                raise SpecError(
                    f"{job.command[0] if isinstance(job, Program) else job.name}: deployment {self.name} runs another "
                    "experiment; choose another --name, or end that one: gossip deploy down --purge"
                )
            deployment.options = options
            deployment.forget_unreached(except_for=[host.label for host in hosts])
        else:
            deployment = Deployment(name=self.name, spec_hash=spec_hash, options=options, hosts=[], nodes=[])
        deployment.program = job if isinstance(job, Program) else None
        for host in hosts:
            deployment.plan(host, shards)
        if deployment.is_one_cluster and len(deployment.hosts) > 1:
            raise SpecError(
                f"{self.name}: jobs of different clusters cannot find each other; add an ordinary host to "
                "start the swarm"
            )
        return deployment

    def write_experiment_files(self, experiment: Experiment) -> None:
        """Write the files that are sent to the hosts: spec.toml, recipe.toml, and a backbone's features.

        Raises SpecError for an experiment with model.init, because that file is not sent.
        """
        if experiment.model.init:
            raise SpecError(
                f"model.init = {experiment.model.init!r}: is not sent to hosts; begin the swarm here with gossip node, "
                "and let the hosts join it"
            )
        self.path.mkdir(parents=True, exist_ok=True, mode=0o700)
        for name, text in experiment_file_texts(experiment).items():
            (self.path / name).write_text(text, encoding="utf-8")
        copy_features(experiment, self.features)

    def experiment_files(self) -> dict[str, str]:
        """Return the texts of the experiment's files by name, or {} for a user's program."""
        paths = (self.spec, self.path / "recipe.toml") if self.spec.exists() else ()
        return {path.name: path.read_text(encoding="utf-8") for path in paths}

    def data_dir(self, deployment: Deployment, host: Host) -> str:
        """Return a host's data folder: the uploaded features, else data= from the hostfile, else --data-dir."""
        if (self.features / MANIFEST).is_file():
            return f"{deployment.root_on(host)}/features"
        return host.data or deployment.options.data_dir

    @contextlib.contextmanager
    def exclusive_lock(self, timeout_s: float = 0.0) -> Iterator[None]:
        """Lock the deployment against other commands. Raises SpecError if it is still locked after the timeout."""
        deadline = time.perf_counter() + timeout_s
        with writing_to(self.path, "set GOSSIP_DEPLOY_STATE to another folder"):
            self.path.mkdir(parents=True, exist_ok=True, mode=0o700)
            while (lock := _try_lock(self.path)) is None:
                if time.perf_counter() >= deadline:
                    raise SpecError(f"another command is using {self.name}; wait for it, then try again")
                time.sleep(0.1)
        try:
            yield
        finally:
            lock.release()

    @contextlib.contextmanager
    def going_down(self) -> Iterator[None]:
        """Tell a running `gossip deploy up` to abort, by holding a file lock. A crash releases the lock."""
        folder = self.path / "down"
        with contextlib.suppress(OSError):
            folder.mkdir(exist_ok=True)
        lock = _try_lock(folder)
        try:
            yield
        finally:
            if lock is not None:
                lock.release()

    def is_going_down(self) -> bool:
        """Return whether `gossip deploy down` is running for the deployment."""
        try:
            with (self.path / "down" / RunLock.NAME).open("rb") as file:
                return is_locked(file.fileno())
        except OSError:
            return False


def experiment_file_texts(experiment: Experiment) -> dict[str, str]:
    """Return the experiment's files for hosts and jobs, as {file name: text}."""
    return {"recipe.toml": spec.recipe_to_toml(experiment.recipe), "spec.toml": experiment.to_toml("recipe.toml")}


def _try_lock(folder: Path) -> RunLock | None:
    """Acquire and return the folder's lock, or return None if another process holds it. Raises OSError."""
    try:
        return RunLock.take(folder)
    except BlockingIOError:
        return None
