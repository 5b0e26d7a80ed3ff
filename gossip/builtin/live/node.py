"""Runs one training node from start to end: sets up its keys, links, data and trainer, and saves its results.

Members train either on a common data set, or each on its own local data (`options.own`, `OwnData`). The launcher is the
parent process that starts several nodes on one machine, and the core is the protocol's state machine.
"""

import contextlib
import os
import time
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from secrets import token_bytes
from typing import Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from gossip.builtin.live.checkpointing import Checkpointing
from gossip.builtin.live.final_save import other_way_to_model, save_patiently
from gossip.builtin.live.joining import settle_experiment
from gossip.builtin.live.node_data import ChunkedData, InMemoryData, OwnData, PeerSharedData, PrivateData, open_data
from gossip.builtin.live.node_folder import FolderClaim, NewKeys, claim_run_folder
from gossip.builtin.live.options import ExperimentOptions, machine_for, options_to_save, shard_for
from gossip.builtin.live.restart import (
    check_port,
    data_options_to_save,
    options_for_restart,
    unsupported_data_notice,
    with_local_data,
)
from gossip.builtin.live.stop_signals import StopButton, on_standard_input
from gossip.builtin.models.calibration import Calibration, probability_metrics
from gossip.builtin.models.model import Model
from gossip.builtin.models.portable import model_digest
from gossip.builtin.privacy.head import head_from_sums
from gossip.builtin.runs.calibrating import Calibrated, calibrate_alone, calibrate_together
from gossip.builtin.runs.class_report import class_report, counts_of
from gossip.builtin.runs.folder import create_folder
from gossip.builtin.runs.model_file import save_model
from gossip.builtin.runs.pooled_accuracy import member_data_metrics, pooled_accuracy_fields
from gossip.builtin.spec import Experiment, initial_model
from gossip.builtin.spec.experiment import name_of
from gossip.builtin.spec.members_data import check_before_joining
from gossip.builtin.spec.run_settings import run_settings
from gossip.builtin.training.building import build_experiment_model
from gossip.builtin.training.trainer import Trainer
from gossip.builtin.training.warmup import warm_up
from gossip.data.download import DOWNLOADED_BYTES_BY_FILE
from gossip.data.sources.account import load_file_summary
from gossip.errors import GossipError, SpecError
from gossip.node.early_traffic import EarlyTraffic
from gossip.node.effect_stages import EffectStages
from gossip.node.evaluation import Evaluation
from gossip.node.folder import RunFolder
from gossip.node.history import COMPLETED
from gossip.node.loss_plot import save_loss_picture
from gossip.node.main_loop import MainLoop
from gossip.node.naming import without_host_name
from gossip.node.observe import Console
from gossip.node.pidfile import PidFile
from gossip.node.start import LiveNode, read_secret_and_ticket
from gossip.platforms import shell
from gossip.platforms.limits import CoreAllocator
from gossip.platforms.pipes import standard_input
from gossip.swarm.net.address_notes import ticket_note
from gossip.swarm.net.ledger import Ledger
from gossip.swarm.net.tcp import flood_protection_warning
from gossip.swarm.net.tickets import swarm_id
from gossip.swarm.protocol.interface import events as ev
from gossip.swarm.protocol.lifecycle import ROLLBACK_REASON

FINAL_EVALUATION_TIMEOUT_S = 0.5  # time limit of the final evaluation after a stop request
STEP_TIMEOUT_S = 1.0  # longest wait for the current step after a stop request, so that Ctrl-C is not delayed


def run_node(experiment: Experiment | None, options: ExperimentOptions, console: Console) -> dict[str, Any]:
    """Run a node until it leaves its swarm. It restarts by itself if the owner rolls the run back.

    Args:
        experiment: What to train. None takes the experiment of the ticket's swarm, or of the run to resume.
        options: The node's command-line options.
        console: Receives messages and events for the user.

    Returns:
        The node's result, as --json prints it. Its key "looked_at" is the number of evaluated samples.

    Raises:
        GossipError: If the node cannot start, or its run fails.
    """
    result = _run_once(experiment, options, console)
    while isinstance(result, Path):
        console.say(f"{ROLLBACK_REASON}: this node starts again from its checkpoints")
        options = replace(
            options,
            run_dir=result,
            listen="",  # keep the previous port, which the restarting peers know
            ticket=options.ticket if options.secret_file else "",
            fresh=False,
            # Use the saved privacy budget. Applying --total-epsilon again would publish new noised statistics, and so
            # spend more of the budget.
            budget=None,
            waits_for_others=False,
            on_run_folder=lambda run: None,
        )
        result = _run_once(experiment, options, console)
    return result


def _run_once(experiment: Experiment | None, options: ExperimentOptions, console: Console) -> dict[str, Any] | Path:
    """Run the node and return its result, or its run folder if it must restart after a rollback."""
    # `founds_swarm` says whether this node may found a swarm.
    secret, ticket = read_secret_and_ticket(options, founds_swarm=experiment is not None or options.own is not None)
    with contextlib.ExitStack() as stack:
        stop_button = stack.enter_context(StopButton())
        folder_claim = claim_run_folder(options, experiment, ticket, secret)
        stack.callback(folder_claim.release)
        previous_run = folder_claim.previous_run
        notify = partial(_notify, options, console)
        if folder_claim.skipped_run_notice:
            notify(folder_claim.skipped_run_notice)
        new_keys: NewKeys | None = None
        if previous_run is not None:
            experiment = previous_run.experiment
            options = options_for_restart(options, previous_run, notify)
            keys = previous_run.keys
            console.say(previous_run.summary())
        elif secret is not None and ticket is None:
            keys = secret.first_node
        else:
            options = replace(options, swarm_key=options.swarm_key or token_bytes(32))
            new_keys = NewKeys(options, ticket.swarm_id if ticket else swarm_id(options.swarm_key))
            stack.callback(new_keys.release)
            keys = new_keys.pair
        machine = machine_for(options, experiment, joins=previous_run is None and ticket is not None)
        if folder_claim.active_folder is not None and ticket is None:
            _warn_of_second_swarm(folder_claim.active_folder, console, has_secret=secret is not None)

        if options.own is not None:
            check_before_joining(replace(options.own, budget=options.budget, say=notify))

        options = without_host_name(options) if options.budget else options
        live_node = stack.enter_context(LiveNode(keys, options, machine, previous_run))
        if previous_run is not None:
            check_port(machine.endpoint, live_node.transport.endpoint, previous_run, options, notify)
        if options.follow:  # the node is a launcher's child process, and stops when its standard input closes
            live_node.transport.watch(standard_input().fileno(), lambda: on_standard_input(stop_button))
            if options.run_dir is not None:
                stack.enter_context(
                    EarlyTraffic(options.run_dir).reporting(lambda: _traffic_bytes(live_node.ledger).values())
                )
        elif flood_warning := flood_protection_warning():
            console.say(flood_warning)
        if previous_run is None and secret is not None and ticket is not None:
            console.say(f"waiting for the first node at {options.ticket}")
        enter = partial(live_node.start_or_join, ticket=ticket, secret=secret, say=notify)
        if previous_run is None:
            as_written = settle_experiment(experiment, enter, founds=ticket is None)
        else:
            as_written = previous_run.experiment
            enter(None)
        experiment = msgspec.structs.replace(as_written, node=machine)  # spec.toml must not record this start's options
        if experiment.recipe.is_own:
            options = with_local_data(options, machine.data_dir)
        data = open_data(experiment, live_node.transport, live_node.entry.seeds, options.own, options.share)
        if options.budget and not isinstance(data, PrivateData):
            raise SpecError("--epsilon: the synthetic samples are not here; start again with DATA")
        if isinstance(data, OwnData | PeerSharedData):
            show_line = notify if isinstance(data, PrivateData) else console.say
            for line in data.summary_lines(is_founder=previous_run is None and ticket is None):
                show_line(line)
            train = experiment.train
            if train.early_stop_after:
                time_limit = f", and after {train.time} at the latest" if train.time else ""
                console.say(
                    f"the run trains for at least {train.early_stop_after}, so that other members can join; after "
                    f"that it ends when the common model stops improving{time_limit}"
                )
        if isinstance(data, OwnData):
            if previous_run is not None and (note := unsupported_data_notice(options, data.prepared)):
                notify(note)
            machine = machine.with_overrides(data_dir=str(data.prepared.folder))
            options = replace(options, data_dir=machine.data_dir)
        shard = shard_for(experiment, options, keys.public)  # validate before creating the run folder

        live_node.open_folder(
            partial(_create_folder, as_written, options, folder_claim), saves_keys=options.key_file is None
        )
        run = live_node.folder
        if new_keys is not None:
            new_keys.keep_for(run)
        if previous_run is None and not options.follow:  # a launcher keeps its nodes' folders inside its own run folder
            console.say(f"begins in {run.path}")
        stack.enter_context(PidFile(run.path))
        options.on_run_folder(run.path)
        run.note(node=options_to_save(options, machine, live_node.transport.endpoint), data_dir=machine.data_folder)
        if isinstance(data, OwnData) and (options.own or previous_run is None):
            run.note(own=data_options_to_save(options, data.prepared))
        cores = stack.enter_context(CoreAllocator(machine.threads))
        live_node.open_log(console, shard=shard, pid=os.getpid())

        node = _TrainingNode(live_node, experiment, options, data, console, stop_button, cores)
        with contextlib.closing(live_node.transport):  # sends the last messages before the slow work on the result
            node.run(shard)
            if node.loop.engine.finished == ROLLBACK_REASON:
                core = node.loop.engine.node
                live_node.addresses.write_now(core)  # saves the rollback command, which selects the checkpoint
                node.checkpointing.roll_back_checkpoints(core.commands.all)
                return run.path
        result = node.result() | (load_file_summary(data.real.folder).as_json() if isinstance(data, OwnData) else {})
        save_loss_picture(run)
    if result["outcome"] == "failed":
        raise GossipError(f"{result['why']}; what happened is in {run.events}")
    return result


def _create_folder(experiment: Experiment, options: ExperimentOptions, claim: FolderClaim) -> RunFolder:
    """Create the run's folder, and lock it before another process can find it and try to resume its run."""
    data_path = options.own.path if options.own else options.brought
    run = create_folder(experiment, options.run_dir, options.runs, name=data_path and name_of(Path(data_path)))
    claim.lock_new_folder(run)
    return run


def _notify(options: ExperimentOptions, console: Console, line: str) -> None:
    console.say(line)
    options.on_notice(line)


def _traffic_bytes(ledger: Ledger) -> dict[str, int]:
    """Return this process's network traffic in bytes, including HTTP downloads.

    In the keys, "line" means the machine's network connection. The core's counters are not used, because they include
    the traffic from before a restart.
    """
    received = ledger.metered_bytes("received") + DOWNLOADED_BYTES_BY_FILE.total()
    return {"line_sent": ledger.metered_bytes("sent"), "line_received": received}


def _warn_of_second_swarm(active_folder: Path, console: Console, *, has_secret: bool) -> None:
    """Warn that another process trains the same experiment. With --secret, which allows one swarm, raise SpecError."""
    if has_secret:
        raise SpecError(f"{active_folder}: this secret's first node runs there; add others with --join")
    console.say(
        f"{active_folder} trains this experiment already; this node begins a swarm of its own. To join the running "
        f"swarm instead, get a ticket with `gossip ticket {shell.quote(active_folder)}`, and run "
        "`gossip node --join TICKET`"
    )


@dataclass
class _TrainingNode:
    """A node that has joined or founded its swarm, and trains the swarm's experiment with the built-in trainer."""

    live: LiveNode
    experiment: Experiment
    options: ExperimentOptions
    data: InMemoryData | ChunkedData
    console: Console
    stop: StopButton
    cores: CoreAllocator

    def run(self, shard: int) -> None:
        """Prepare, train on this shard, and return once the node has left the swarm."""
        entry = self.live.entry
        transport = self.live.transport
        self.model, self.trainer = self._prepare(shard)
        self.checkpointing = Checkpointing(self.live, self.experiment, self.live.name, self.trainer, self.model, shard)
        restored_state = self.checkpointing.restore() if entry.is_resuming else None
        self.loop = MainLoop(
            self.live,
            self.trainer,
            EffectStages(self.trainer, self.live.ledger.record_compression, self.checkpointing.save),
            self._on_core_event,
            run_settings(self.experiment, self.trainer.replica.fragments),
            step_s_min=self.experiment.train.step_s_min,
            data=self.data.workers,
            chunks=self.data.chunks,
            shared=self.data.shared,
            is_private=isinstance(self.data, PrivateData),
            waits_for_others=self.options.waits_for_others,
            resumed=restored_state,
        )
        self.stop.arm(transport.wake)
        if self.options.follow:
            transport.watch(standard_input().fileno(), self._on_standard_input)
        local_endpoints = [(transport.address, transport.key)] if transport.address else []
        # Publish the ticket only now, when this node is ready to answer the nodes that join with it.
        self.console.on_ticket(entry.ticket([*local_endpoints, *entry.seeds]).text())
        if not entry.seeds and not self.options.open_port:
            note = ticket_note([transport.address])
            if note:
                _notify(self.options, self.console, note)
        try:
            self.loop.run(self._on_loop_iteration)
        finally:
            timeout_s = STEP_TIMEOUT_S if self.stop.reason is not None else None
            self.has_training_stopped = self.loop.workers.close(timeout_s)

    def _prepare(self, shard: int) -> tuple[Model, Trainer]:
        """Compile the kernels, and build the model and its trainer."""
        experiment = self.experiment
        dataset = self.data.dataset
        warm_up(self.console.on_warm_up)
        model = build_experiment_model(experiment, self.cores.max_threads())
        order_seed = int.from_bytes(self.live.transport.key[:4], "big")
        samples = self.data.samples(shard, order_seed)
        trainer = Trainer(
            experiment.train,
            experiment.seed,
            model,
            dataset,
            samples,
            order_seed=order_seed,
            shard_number=shard,
            is_member=True,
        )
        if experiment.model.init_sha256 or experiment.model.freeze:
            self.live.observe(
                "started_from", initial_model.initial_model_event_fields(experiment.model, experiment.recipe, model)
            )
        self.live.observe(
            "prepared",
            {"parameters": model.dim, "train_samples": len(samples)}
            # "are_divided" means that the members divide the data set's chunks among themselves.
            | ({"are_divided": True} if self.data.chunks.sizes and self.data.chunks.are_divided else {}),
        )
        return model, trainer

    def _on_core_event(self, name: str, fields: dict[str, Any]) -> None:
        """Log an event of the core, and let the trainer's health checks see it."""
        self.trainer.health.on_event(name, fields)
        if name == "classes_absent":
            classes = self.experiment.recipe.classes
            fields = fields | {"classes": [classes[label] for label in fields["labels"] if label < len(classes)]}
        if name == "status":  # for gossip volunteer, which pauses when the connection is congested
            queue_s = self.loop.engine.node.pacing.windows.queues.local_delay_s(time.perf_counter())
            fields = fields | _traffic_bytes(self.live.ledger) | {"queue_s": round(queue_s, 3)}
        self.live.observe(name, fields)

    def _on_loop_iteration(self) -> None:
        """Handle stop requests, pending reports and the thread count, once per iteration of the main loop."""
        if self.stop.reason is not None:
            self.loop.engine.handle(ev.StopRequested(self.stop.reason))
        self.checkpointing.report_backups()
        self._report_health_findings()
        self.model.use_threads(self.cores.threads())

    def _report_health_findings(self) -> None:
        while not self.trainer.health.findings.empty():
            self.live.observe("finding", self.trainer.health.findings.get().event_fields())

    def _on_standard_input(self) -> None:
        """Read from the launcher's pipe. Any input means that all of its nodes are ready to train."""
        if on_standard_input(self.stop):
            self.loop.engine.handle(ev.AllAreReady())

    # -- Results -------------------------------------------------------------------------------------

    def result(self) -> dict[str, Any]:
        """Save the last checkpoint and the model, evaluate on all held-out samples, and return the node's result."""
        engine = self.loop.engine
        trainer = self.trainer
        has_state = engine.node.lifecycle.has_state  # False while the swarm's model is still being downloaded
        has_trained_model = trainer.steps > 0 or engine.node.lifecycle.has_swarm_model
        if has_trained_model and not self.loop.workers.has_diverged:
            self.checkpointing.save_last(engine.state_dict(), self._checkpoint_skip_reason())
        # While a step is running, the parameters are partly updated: they can be saved, but not evaluated. The
        # result then has the accuracy that this node last reported to the swarm.
        reported_accuracy = engine.node.membership.status.accuracy
        evaluation = _last_evaluation(trainer, self.stop) if self.has_training_stopped else None
        accuracy = evaluation.accuracy if evaluation else max(0.0, reported_accuracy)
        evaluated_count = len(evaluation.predictions) if evaluation else 0
        result = self.loop.result(self.live.name, self._outcome(), accuracy, evaluated_count)
        if evaluation and has_trained_model:
            result |= self._class_report(evaluation.predictions)
        if (recipe := self.experiment.recipe).is_own:
            local_classes = set(self.data.dataset.test_labels.tolist()) if has_trained_model else set()
            result |= member_data_metrics(engine.node.scores, recipe.classes, accuracy, local_classes)
        has_usable_model = has_trained_model and trainer.store.is_finite() and (self.has_training_stopped or has_state)
        computed_head = self._head_from_class_sums() if has_usable_model and evaluation else None
        parameters = trainer.x if computed_head is None else computed_head
        if computed_head is not None and result["model_digest"]:
            result["model_digest"] = model_digest(computed_head[: self.model.dim])
        calibration, metrics = self._calibrate(evaluation if has_usable_model and computed_head is None else None)
        result |= metrics
        if isinstance(self.data, PrivateData):
            result |= self.data.guarantee.as_json()
        if has_usable_model and evaluation and (computed_head is not None or isinstance(self.data, PrivateData)):
            result |= self._evaluate_on_real_samples(
                parameters, calibration, are_parameters_trained=computed_head is None
            )
        result = self._save_result(result, parameters if has_usable_model else None, calibration)
        if result["outcome"] in COMPLETED:
            if has_trained_model and "epsilon" not in result and computed_head is None:
                self._warn_if_run_too_short(result)
            self.checkpointing.delete_older_checkpoints()
        # Report the result before the final backup, which may be slow.
        self.live.observe("finished", result | _traffic_bytes(self.live.ledger))
        self.checkpointing.make_final_backup(lambda: self.stop.pressed_at, calibration)
        return result | {"run": str(self.live.folder.path)}

    def _calibrate(self, evaluation: Evaluation | None) -> Calibrated:
        """Calibrate the model that was evaluated on the local held-out samples, if it was."""
        if evaluation is None:
            return Calibrated()
        experiment = self.experiment
        core = self.loop.engine.node
        if experiment.recipe.is_own and core.membership.status.final_mean:
            calibrated = calibrate_together(core.scores, len(experiment.recipe.classes))
            if not calibrated.metrics and isinstance(self.data, PrivateData):
                self.console.say(
                    "the model's probabilities are not calibrated, since that needs the held-out samples of a member "
                    "without --epsilon; they may overstate the risk of a rare class"
                )
            return calibrated
        is_private = isinstance(self.data, PrivateData)
        return calibrate_alone(experiment, self.data.dataset, evaluation, is_private=is_private)

    def _head_from_class_sums(self) -> NDArray[np.float32] | None:
        """Compute a classifier head from the per-class feature sums that differentially private members have shared.

        Return None if the trained head should be kept.
        """
        core = self.loop.engine.node
        members = core.membership.members
        banned = core.membership.banned
        peer_keys = [member.key for member in members.values() if member.status.step and member.key not in banned]
        class_sums = core.shared.class_sums(peer_keys)
        parameters = head_from_sums(self.model, self.experiment.recipe, self.trainer.x, class_sums, 1 + len(peer_keys))
        if parameters is not None and len(class_sums) <= len(peer_keys):
            self.console.say(
                f"the trained model contradicts the class sums of {len(class_sums)} private members, so the saved "
                "model is computed from those sums alone; a member may have sent harmful updates or wrong labels"
            )
        return parameters

    def _evaluate_on_real_samples(
        self, parameters: NDArray[np.float32], calibration: Calibration, *, are_parameters_trained: bool
    ) -> dict[str, Any]:
        """Evaluate the final parameters on real held-out samples, after all links are closed.

        `are_parameters_trained` is False if `parameters` were computed from class sums. Otherwise the peers'
        evaluations apply to these parameters too.
        """
        dataset = self.data.guarantee.held_out() if isinstance(self.data, PrivateData) else self.data.dataset
        evaluation = self.model.evaluate_with_logits(parameters, dataset.test_images, dataset.test_labels)
        classes = self.experiment.recipe.classes
        counts_by_name = counts_of(dataset.test_labels, evaluation.predictions, classes)
        # Each count is (correct predictions, samples). Classes without samples are left out.
        counts = {label: counts_by_name[name] for label, name in enumerate(classes) if counts_by_name[name][1]}
        local_metrics = pooled_accuracy_fields(counts, classes, evaluation.accuracy)
        local_metrics |= probability_metrics(np.asarray(evaluation.logits), dataset.test_labels, calibration)
        swarm_metrics = member_data_metrics(self.loop.engine.node.scores, classes, evaluation.accuracy, counts, counts)
        if are_parameters_trained:
            return local_metrics | swarm_metrics
        return swarm_metrics | local_metrics | {"from_class_sums": True}

    def _class_report(self, predictions: NDArray[np.uint16]) -> dict[str, Any]:
        """Return per-class results, given the predictions (uint16[n]) for the first n held-out samples."""
        recipe = self.experiment.recipe
        labels = self.data.dataset.test_labels[: len(predictions)]
        counts = counts_of(labels, predictions, recipe.classes)
        # Each count is (correct predictions, samples). A class without samples is listed only if the whole test set was
        # evaluated.
        is_full_test_set = not recipe.is_own and len(labels) >= recipe.test_samples
        return class_report({name: count for name, count in counts.items() if is_full_test_set or count[1]})

    def _warn_if_run_too_short(self, result: dict[str, Any]) -> None:
        """Warn if the run was too short. The peers' steps count too, because a late joiner starts from their model."""
        members = self.loop.engine.node.membership.members.values()
        steps = max([self.trainer.steps, *(member.status.step for member in members)])
        target = self.experiment.train.target_accuracy
        self.trainer.health.on_end(steps, result["accuracy"], result["looked_at"], target)
        self._report_health_findings()

    def _save_result(
        self, result: dict[str, Any], x: NDArray[np.float32] | None, calibration: Calibration
    ) -> dict[str, Any]:
        """Save the model and the result in the run's folder. Return the result, marked as failed if saving fails."""
        run = self.live.folder

        def save() -> None:
            if x is not None:
                save_model(run, self.model, x, self.experiment, calibration)
            run.note(result=result)

        has_peers = any(member.status.step for member in self.loop.engine.node.membership.members.values())
        alternative = other_way_to_model(
            run.model,
            (result["model_digest"] or "") if has_peers else "",
            "the same command" if self.options.follow else f"gossip node --run-dir {shell.quote(run.path)}",
        )
        say = partial(_notify, self.options, self.console)
        try:
            if x is None:
                save()
            elif save_patiently(save, lambda: self.stop.reason is not None, say, alternative):
                # The last checkpoint has probably failed too.
                self.checkpointing.save_last(self.loop.engine.state_dict(), self._checkpoint_skip_reason())
        except SpecError as error:
            return result | {"outcome": "failed", "why": str(error)}
        return result

    def _checkpoint_skip_reason(self) -> str:
        """Return the reason why the final checkpoint cannot be saved, or "" if it can."""
        if not self.loop.engine.node.lifecycle.has_state:
            return "the swarm's model has not fully arrived, and this node's model is already saved"
        if not self.has_training_stopped:
            return "a training step is still running"
        return "the previous checkpoint is still being written" if self.loop.workers.is_still_saving else ""

    def _outcome(self) -> str:
        """Return "finished" if the run ended, "left" if this node stopped earlier, or "failed" if it diverged."""
        if self.loop.workers.has_diverged:
            return "failed"
        engine = self.loop.engine
        has_run_ended = engine.node.ending.has_begun and engine.finished != self.stop.reason
        return "finished" if has_run_ended else "left"


def _last_evaluation(trainer: Trainer, stop: StopButton) -> Evaluation | None:
    """Evaluate on all held-out samples. After a stop request, evaluate only for FINAL_EVALUATION_TIMEOUT_S."""
    started_at = time.perf_counter()
    parts = []
    for part in trainer.evaluate_in_slices():
        parts.append(part)
        if stop.reason is not None and time.perf_counter() > started_at + FINAL_EVALUATION_TIMEOUT_S:
            break
    return Evaluation.combine_parts(parts) if parts else None
