"""Runs one node as a Slurm or PBS job.

The job script starts this module and passes it a `QueuedSwarm` as one line of JSON. The oldest running job founds the
swarm, unless the swarm already exists outside the cluster. The other jobs join with a ticket. When the job reaches its
time limit or is preempted, the node leaves the swarm and saves a checkpoint, and the job is requeued. The node later
resumes with the same identity key.
"""

import contextlib
import os
import shutil
import signal
import socket
import sys
import time
from collections.abc import Iterator, Mapping
from types import FrameType

import msgspec

from gossip.builtin import spec
from gossip.builtin.live.node import ExperimentOptions, run_node
from gossip.builtin.spec import Experiment
from gossip.deploy.background import DetachedConsole
from gossip.deploy.queued_swarm import QueuedSwarm, find_proxy_detour, is_oldest_job, swarm_has_started, ticket_for_job
from gossip.deploy.ssh.remote.files import file_size, write
from gossip.deploy.ssh.remote.folders import Home, NodeFolder
from gossip.deploy.ssh.remote.job_script import job_script, stop_margin_s
from gossip.deploy.supervisor.command import Member
from gossip.deploy.supervisor.restarts import Supervisor
from gossip.errors import GossipError, NetworkError, RunIsFinishedError
from gossip.node.history import COMPLETED
from gossip.platforms.process.batch_systems import SYSTEMS, BatchJob, list_batch_jobs, run_batch_command
from gossip.platforms.process.errors import MachineError
from gossip.platforms.process.processes import process_record
from gossip.swarm.identity.key_files import create_secret
from gossip.swarm.net.security import KEY_FILE_HEAD

# How long a job waits before it creates the swarm. By then the queue lists every job that started in the same second,
# so all jobs agree on which job is the oldest.
QUEUE_LISTING_DELAY_S = 2.0
JOIN_ATTEMPT_TIMEOUT_S = 30.0  # timeout of one join attempt; the next attempt uses a fresh list of running jobs
JOIN_TOTAL_TIMEOUT_S = 900.0  # stop trying to join after this long, to save cluster hours
# Join errors that retrying cannot fix.
FATAL_JOIN_ERRORS = ("BAD_VERSION", "BAD_TICKET", "TICKET_REVOKED", "BAD_SPEC", "BAD_RULE", "TICKET_EXPIRED")
POLL_EVERY_S = 5.0  # interval for polling the queue while there is no member to join
# The node's number is in one of these, set by Slurm, PBS Pro, Torque and gossip respectively.
NODE_NUMBER_VARIABLES = ("SLURM_ARRAY_TASK_ID", "PBS_ARRAY_INDEX", "PBS_ARRAYID", "GOSSIP_NODE")


def main() -> None:
    """Read the swarm from standard input, run this job's node, and exit."""
    swarm = msgspec.json.decode(sys.stdin.buffer.read(), type=QueuedSwarm)
    number = int(next((os.environ[name] for name in NODE_NUMBER_VARIABLES if os.environ.get(name)), "0"))
    try:
        outcome = QueuedNode(swarm, number).run()
    except (GossipError, MachineError) as error:
        print(f"gossip: {error}", flush=True)
        sys.exit(1)
    print(f"n{number}: {outcome}", flush=True)
    os._exit(0)


class QueuedNode:
    """The node that this job runs: creates or joins the swarm, trains, and requeues the job if necessary.

    `number` is the node's index in the swarm. `detour` is a route through the login node's proxy, or None.
    """

    def __init__(self, swarm: QueuedSwarm, number: int) -> None:
        self.swarm = swarm
        self.number = number
        self.node_config = swarm.nodes[number]
        self.run_folder = swarm.run_folder(number)
        self.folder = NodeFolder(self.run_folder.parent)
        self._started_at = time.perf_counter()
        self._is_out_of_time = self._is_leaving = False
        self.detour = find_proxy_detour(swarm)

    def run(self) -> str:
        """Run the node to its end, and return how it ended. Raises GossipError."""
        self._prepare_folder()
        is_over = any(node.is_run_over() for node in Home(self.swarm.folder).all_nodes())
        if self.swarm.command and is_over and not (self.folder.is_run_over() and self.folder.has_saved_model()):
            write(self.folder.program_state, b'{"outcome": "finished", "why": "the run was over when its job began"}')
            return "finished"
        experiment = None if self.swarm.command else self._load_experiment()
        with self._leave_before_time_limit():
            try:
                outcome = self._run_node(experiment)
            except SystemExit:  # SIGTERM arrived before the node had any state to save
                outcome = "left"
            except RunIsFinishedError:
                return "finished"
        if outcome not in COMPLETED and (self._is_out_of_time or self._is_preempted()):
            self._requeue()
            return "requeued"
        return outcome

    # -- Founding or joining the swarm ---------------------------------------------------------------

    def _run_node(self, experiment: Experiment | None) -> str:
        """Create, join or rejoin the swarm, retrying until a member answers. Return the node's outcome."""
        # On the first attempt, only an older job can have created the swarm, so the oldest job need not try to join
        # first. After a wait, any job may have created it.
        is_first_attempt = True
        has_tried_joining = False
        while True:
            jobs = self._list_jobs()
            ticket = ticket_for_job(self.swarm, self.number, jobs)
            has_state = self.folder.has_state()
            may_create_swarm = not has_state and not self.swarm.ticket and is_oldest_job(self.swarm, self.number, jobs)
            creates_swarm = may_create_swarm and (
                not ticket or has_tried_joining or (is_first_attempt and not swarm_has_started(self.swarm))
            )
            if creates_swarm and time.perf_counter() < self._started_at + QUEUE_LISTING_DELAY_S:
                time.sleep(QUEUE_LISTING_DELAY_S)
            elif creates_swarm:
                self._remove_stale_run()
                return self._run_with_ticket(experiment, "")
            elif not (ticket or has_state):
                print("waiting for another job to start the swarm", flush=True)
                time.sleep(POLL_EVERY_S)
                is_first_attempt = False
            else:
                try:
                    return self._run_with_ticket(experiment, ticket.text() if ticket else "")
                except NetworkError as error:
                    should_give_up = time.perf_counter() > self._started_at + JOIN_TOTAL_TIMEOUT_S or any(
                        code in str(error) for code in FATAL_JOIN_ERRORS
                    )
                    if should_give_up or not str(error).startswith("could not join"):
                        raise
                    print(f"{error}; looking for other members again", flush=True)
                    is_first_attempt = False
                    has_tried_joining = True

    def _run_with_ticket(self, experiment: Experiment | None, ticket: str) -> str:
        """Run the node, or without an experiment the user's program, and return its outcome. Raises GossipError."""
        if experiment is None:
            return self._run_program(ticket)
        console = DetachedConsole(-1)  # -1: there is no pipe to a parent process
        options = ExperimentOptions(
            listen=f"tcp://0.0.0.0:{self._free_port()}",
            advertise=self.node_config.advertise,
            ticket=ticket,
            shard=self.node_config.shard,
            data_dir=self.swarm.data_dir,
            run_dir=self.run_folder,
            name=self.folder.name,
            on_run_folder=console.redirect_to_run_log,
            swarm_key=self.swarm.swarm_key,
            join_within_s=JOIN_ATTEMPT_TIMEOUT_S,
            detour=self.detour,
        )
        with console:
            return run_node(experiment, options, console)["outcome"]

    def _run_program(self, ticket: str) -> str:
        member = Member(
            root=self.swarm.folder,
            node=self.folder.name,
            command=self.swarm.command,
            owner=self.swarm.owner,
            port=self._free_port(),
            advertise=self.node_config.advertise,
            ticket=ticket,
            threads=self._cores(),
            may_use_gpus="gpus" in self.swarm.queue.options,
        )
        try:
            return Supervisor(member).run()
        finally:
            signal.signal(signal.SIGTERM, _exit_on_signal)

    def _cores(self) -> int:
        return int(os.environ.get("SLURM_CPUS_PER_TASK") or os.environ.get("PBS_NUM_PPN") or self.swarm.queue.cpus)

    def _free_port(self) -> int:
        """Return the configured port, which peers try first, or 0 (any port) if it is already in use."""
        with socket.socket() as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # as ZeroMQ does
            try:
                probe.bind(("0.0.0.0", self.node_config.port))
            except OSError:
                return 0
        return self.node_config.port

    def _list_jobs(self) -> Mapping[int, BatchJob]:
        """Return the swarm's jobs, or {} if this machine cannot query the batch system."""
        try:
            return list_batch_jobs(self.swarm.queue.system, self.swarm.name)
        except MachineError as error:
            print(f"cannot list the other jobs in the queue: {error}", flush=True)
            return {}

    def _remove_stale_run(self) -> None:
        """Remove the run folder of a node that saved no checkpoint and whose swarm no longer exists."""
        if (self.run_folder / "run.json").exists():
            shutil.rmtree(self.run_folder)
            self._write_node_key()

    # -- The node's folder ---------------------------------------------------------------------------

    def _prepare_folder(self) -> None:
        """Create the node's folder, redirect output to its log, and record this process and its start time."""
        self.folder.path.mkdir(parents=True, exist_ok=True)
        fd = os.open(self.folder.start_log, os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_APPEND, 0o600)
        for standard_fd in (1, 2):
            os.dup2(fd, standard_fd)
        os.close(fd)
        record = {"began": time.time(), "log_bytes": file_size(self.folder.run_log)} | process_record(os.getpid())
        write(self.folder.process_file, msgspec.json.encode(record))
        if self.swarm.command:
            write(self.folder.program_state, b"{}")
        self._write_node_key()

    def _write_node_key(self) -> None:
        self.run_folder.mkdir(parents=True, exist_ok=True)
        with contextlib.suppress(FileExistsError):
            create_secret(self.run_folder / "node.key", KEY_FILE_HEAD, self.swarm.keys(self.number).secret)

    def _load_experiment(self) -> Experiment:
        """Return the experiment, with as many threads as the job has cores. Raises SpecError."""
        for name, text in self.swarm.files.items():
            write(self.folder.path / name, text.encode())
        experiment = spec.load(self.folder.path / "spec.toml")
        threads = min(self._cores(), 64) if experiment.node.threads == "auto" else experiment.node.threads
        # Clear `advertise`, which would be the same for all jobs.
        node = msgspec.structs.replace(experiment.node, threads=threads, advertise="")
        experiment = msgspec.structs.replace(experiment, node=node)
        with contextlib.suppress(NetworkError):  # the key file already exists
            if experiment.owner == self.swarm.owner_key.public:
                self.swarm.owner_key.save(self.run_folder / "owner.key")
        return experiment

    # -- The job's end -------------------------------------------------------------------------------

    @contextlib.contextmanager
    def _leave_before_time_limit(self) -> Iterator[None]:
        """Within this context, make the node leave the swarm shortly before the job's time limit.

        Slurm announces the limit with SIGUSR1. PBS sends no signal, so this process sets a SIGALRM timer instead.
        """
        # The node replaces this handler as soon as it has state to save.
        signal.signal(signal.SIGTERM, _exit_on_signal)
        signal.signal(signal.SIGURG, self._leave_swarm)  # on PBS, SIGURG asks the node to leave
        for signal_number in (signal.SIGUSR1, signal.SIGALRM):
            signal.signal(signal_number, self._on_time_limit)
        if self.swarm.queue.system != "slurm":
            job = self._list_jobs().get(self.number)
            limit_s = 3600 * self.swarm.queue.hours or (job.limit_s if job else 0.0)
            if limit_s:
                signal.setitimer(signal.ITIMER_REAL, limit_s - stop_margin_s(limit_s / 3600))
        try:
            yield
        finally:
            signal.setitimer(signal.ITIMER_REAL, 0)

    def _on_time_limit(self, signal_number: int, frame: FrameType | None) -> None:
        self._is_out_of_time = True
        self._leave_swarm(signal_number, frame)

    def _leave_swarm(self, signal_number: int, frame: FrameType | None) -> None:
        """Raise SIGTERM on the first call only, because a second SIGTERM would end the node without saving."""
        if not self._is_leaving:
            self._is_leaving = True
            signal.raise_signal(signal.SIGTERM)

    def _is_preempted(self) -> bool:
        """Return whether Slurm has preempted this job."""
        if self.swarm.queue.system != "slurm":
            return False
        output = run_batch_command(
            "slurm", ["scontrol", "--oneliner", "show", "job", _slurm_job_id()], raises_on_failure=False
        )
        return "PreemptTime=" in output and "PreemptTime=None" not in output

    def _requeue(self) -> None:
        """Requeue this job, or else submit an identical job. Raises MachineError if neither is allowed."""
        system = SYSTEMS[self.swarm.queue.system]
        if system.requeue:
            with contextlib.suppress(MachineError):
                run_batch_command(self.swarm.queue.system, [*system.requeue, _slurm_job_id()])
                return
        script = job_script(self.swarm.to_job_config(), [self.number], os.path.relpath(self.folder.path / "job.log"))
        run_batch_command(self.swarm.queue.system, system.submit, script)


def _slurm_job_id() -> str:
    """Return this job's id. For the first job of an array, SLURM_JOB_ID would refer to the whole array."""
    array = os.environ.get("SLURM_ARRAY_JOB_ID")
    return f"{array}_{os.environ['SLURM_ARRAY_TASK_ID']}" if array else os.environ["SLURM_JOB_ID"]


def _exit_on_signal(signal_number: int, frame: FrameType | None) -> None:
    sys.exit(128 + signal_number)


if __name__ == "__main__":
    main()
