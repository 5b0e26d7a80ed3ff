"""Lets programs written for earlier versions go on importing modules by their old names."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import TYPE_CHECKING, cast

if TYPE_CHECKING:
    from importlib.abc import Loader  # not at run time: it would take longer to load than all the rest

# Old module name -> new one.
MOVED = {
    "gossip.addresses": "gossip.spec.addresses",
    "gossip.backup": "gossip.runs.backup",
    "gossip.beginning": "gossip.spec.initial_model",
    "gossip.board": "gossip.ui.status_table",
    "gossip.checkpoint": "gossip.runs.checkpoint",
    "gossip.codec.request": "gossip.codec.offer",
    "gossip.commands.deploy_measure": "gossip.commands.deploy",
    "gossip.commands.deploy_script": "gossip.commands.deploy",
    "gossip.commands.sweep_table": "gossip.commands.sweep_console",
    "gossip.console": "gossip.ui.console",
    "gossip.cores": "gossip.limits",
    "gossip.data.prepare": "gossip.data.sources.preparing",
    "gossip.demo": "gossip.commands.demo",
    "gossip.deploy.estimate": "gossip.deploy.planning.estimate",
    "gossip.deploy.forecast": "gossip.deploy.planning.forecast",
    "gossip.deploy.job_peers": "gossip.deploy.queued_swarm",
    "gossip.deploy.local_node": "gossip.deploy.local",
    "gossip.deploy.measured": "gossip.deploy.planning.measured",
    "gossip.deploy.proxy_client": "gossip.deploy.ssh.remote.forwarder",
    "gossip.deploy.rented.accounts": "gossip.deploy.rented.program",
    "gossip.deploy.ssh.measured_table": "gossip.deploy.planning.measured_table",
    "gossip.deploy.ssh.remote.batch_systems": "gossip.places.batch_systems",
    "gossip.deploy.ssh.remote.logout": "gossip.places.logout",
    "gossip.deploy.ssh.run_transfer": "gossip.deploy.ssh.collecting",
    "gossip.deploy.verdict": "gossip.deploy.planning.verdict",
    "gossip.detach": "gossip.deploy.background",
    "gossip.doctor": "gossip.deploy.doctor",
    "gossip.drawing": "gossip.ui.svg",
    "gossip.exporting": "gossip.models.onnx",
    "gossip.findings": "gossip.live.findings",
    "gossip.inspect": "gossip.commands.evaluate",
    "gossip.kernels.levels": "gossip.kernels.bit_packing",
    "gossip.kernels.sandwich": "gossip.kernels.winograd_transforms",
    "gossip.keyfiles": "gossip.files",
    "gossip.launcher": "gossip.deploy.local",
    "gossip.lifeline": "gossip.places.child_guard",
    "gossip.live.checkup": "gossip.live.network_check",
    "gossip.live.cores": "gossip.limits",
    "gossip.live.entering": "gossip.live.node_start",
    "gossip.live.home": "gossip.live.node_folder",
    "gossip.live.keeping": "gossip.live.checkpointing",
    "gossip.live.names": "gossip.live.name_lookup",
    "gossip.live.stopping": "gossip.live.stop_signals",
    "gossip.live.whereabouts": "gossip.live.find_swarm",
    "gossip.loop.workers": "gossip.live.workers",
    "gossip.models.accuracy": "gossip.models.winograd_accuracy",
    "gossip.models.placing": "gossip.models.memory_allocation",
    "gossip.models.plan": "gossip.models.execution_plan",
    "gossip.models.seam": "gossip.models.interface",
    "gossip.models.starting": "gossip.models.pretrained",
    "gossip.neighbours": "gossip.name_clash",
    "gossip.outcome": "gossip.runs.node_result",
    "gossip.pictures": "gossip.ui.accuracy_plot",
    "gossip.pidfile": "gossip.runs.pidfile",
    "gossip.plan": "gossip.deploy.planning.estimate",
    "gossip.protocol.batch_size": "gossip.protocol.exchanging.batch_size",
    "gossip.protocol.batching": "gossip.protocol.exchanging.batch_size",
    "gossip.protocol.checkpoint_timing": "gossip.protocol.course.checkpoint_timing",
    "gossip.protocol.chunk_dealing": "gossip.protocol.chunks.readers",
    "gossip.protocol.chunk_events": "gossip.protocol.interface.chunk_events",
    "gossip.protocol.chunk_sets": "gossip.protocol.chunks.sets",
    "gossip.protocol.chunk_transfer": "gossip.protocol.chunks.transfer",
    "gossip.protocol.clock": "gossip.protocol.course.clock",
    "gossip.protocol.commands": "gossip.protocol.course.commands",
    "gossip.protocol.congestion": "gossip.protocol.exchanging.congestion",
    "gossip.protocol.contributions": "gossip.protocol.course.contributions",
    "gossip.protocol.cube": "gossip.protocol.ending.dimension_exchange",
    "gossip.protocol.dimension_exchange": "gossip.protocol.ending.dimension_exchange",
    "gossip.protocol.donating": "gossip.protocol.newcomers.donating",
    "gossip.protocol.donor_check": "gossip.protocol.newcomers.donor_check",
    "gossip.protocol.duplicate_keys": "gossip.protocol.connections.duplicate_keys",
    "gossip.protocol.events": "gossip.protocol.interface.events",
    "gossip.protocol.exchange": "gossip.protocol.exchanging.exchange",
    "gossip.protocol.exchange_frequency": "gossip.protocol.exchanging.frequency",
    "gossip.protocol.final_averaging": "gossip.protocol.ending.final_averaging",
    "gossip.protocol.flow": "gossip.protocol.exchanging.token_bucket",
    "gossip.protocol.forgetting": "gossip.protocol.members.member_table",
    "gossip.protocol.joining": "gossip.protocol.newcomers.joining",
    "gossip.protocol.links": "gossip.protocol.connections.links",
    "gossip.protocol.member": "gossip.protocol.members.member",
    "gossip.protocol.member_expiry": "gossip.protocol.members.member_table",
    "gossip.protocol.member_table": "gossip.protocol.members.member_table",
    "gossip.protocol.membership": "gossip.protocol.members.membership",
    "gossip.protocol.memory": "gossip.protocol.resume_state",
    "gossip.protocol.messages": "gossip.protocol.interface.messages",
    "gossip.protocol.momentum": "gossip.protocol.exchanging.momentum",
    "gossip.protocol.network_partition": "gossip.protocol.connections.network_partition",
    "gossip.protocol.pace": "gossip.protocol.exchanging.frequency",
    "gossip.protocol.pacing": "gossip.protocol.exchanging.pacing",
    "gossip.protocol.partners": "gossip.protocol.exchanging.partners",
    "gossip.protocol.probes": "gossip.protocol.members.probes",
    "gossip.protocol.progress": "gossip.protocol.course.progress",
    "gossip.protocol.queueing_delay": "gossip.protocol.exchanging.queueing_delay",
    "gossip.protocol.queues": "gossip.protocol.exchanging.queueing_delay",
    "gossip.protocol.reachability": "gossip.protocol.connections.reachability",
    "gossip.protocol.readers": "gossip.protocol.chunks.readers",
    "gossip.protocol.resuming": "gossip.protocol.newcomers.resuming",
    "gossip.protocol.roster": "gossip.protocol.members.member_table",
    "gossip.protocol.saving": "gossip.protocol.course.checkpoint_timing",
    "gossip.protocol.settling": "gossip.protocol.ending.final_averaging",
    "gossip.protocol.severed": "gossip.protocol.connections.network_partition",
    "gossip.protocol.speed": "gossip.protocol.course.speed",
    "gossip.protocol.split_detection": "gossip.protocol.connections.split_detection",
    "gossip.protocol.stopping": "gossip.protocol.ending.stopping",
    "gossip.protocol.token_bucket": "gossip.protocol.exchanging.token_bucket",
    "gossip.protocol.trust": "gossip.protocol.newcomers.donor_check",
    "gossip.protocol.twins": "gossip.protocol.connections.duplicate_keys",
    "gossip.protocol.views": "gossip.protocol.connections.split_detection",
    "gossip.protocol.windows": "gossip.protocol.exchanging.congestion",
    "gossip.protocol.wire_events": "gossip.protocol.interface.wire_events",
    "gossip.queue.allocations": "gossip.places.batch_systems",
    "gossip.queue.over_ssh": "gossip.places.elsewhere",
    "gossip.queue.processes": "gossip.places.processes",
    "gossip.queue.shell_there": "gossip.places.elsewhere",
    "gossip.queue.unit": "gossip.deploy.systemd",
    "gossip.rate_picture": "gossip.ui.learning_rate_plot",
    "gossip.runs.child_guard": "gossip.places.child_guard",
    "gossip.runs.finding_counts": "gossip.runs.listing",
    "gossip.runs.node_history": "gossip.history",
    "gossip.runs.run_log": "gossip.history",
    "gossip.sections": "gossip.spec.sections",
    "gossip.sim.bowl": "gossip.sim.quadratic",
    "gossip.sim.idle": "gossip.sim.machine",
    "gossip.sim.witness": "gossip.sim.exchange_audit",
    "gossip.simulation": "gossip.sim.simulation",
    "gossip.simulation_console": "gossip.ui.simulation_console",
    "gossip.status": "gossip.live.status",
    "gossip.story": "gossip.history",
    "gossip.summary": "gossip.ui.summary",
    "gossip.swarmfile": "gossip.runs.swarmfile",
    "gossip.sweep.orders": "gossip.sweep.sweep_file",
    "gossip.sweep.plan": "gossip.sweep.trials",
    "gossip.sweep.standings": "gossip.sweep.ranking",
    "gossip.sweep.stopping": "gossip.sweep.early_stopping",
    "gossip.training.alone": "gossip.training.building",
    "gossip.training.lost": "gossip.training.unreadable_blocks",
    "gossip.training.partial_state": "gossip.training.replica",
    "gossip.training.patchwork": "gossip.training.replica",
    "gossip.training.schedule": "gossip.training.trainer",
    "gossip.training.single_node": "gossip.training.building",
    "gossip.training.work": "gossip.training.effect_stages",
    "gossip.unit": "gossip.deploy.systemd",
    "gossip.units": "gossip.spec.units",
    "gossip.warmup": "gossip.training.warmup",
    "gossip.web.saved_page": "gossip.web.models",
    "gossip.workloads": "gossip.sim.workloads",
}

# Classes and functions that were renamed as well: new module -> {old name: new name}.
RENAMED = {
    "gossip.codec.offer": {"Request": "Offer", "encode_request": "encode_offer", "decode_request": "decode_offer"},
    "gossip.deploy.local": {"Child": "LocalNode"},
    "gossip.deploy.queued_swarm": {"Swarm": "QueuedSwarm", "Place": "JobPlace"},
    "gossip.history": {"Node": "NodeHistory", "RunLog": "RunHistory", "Story": "NodeHistory"},
    "gossip.live.checkpointing": {"Keeper": "Checkpointing"},
    "gossip.live.find_swarm": {"Whereabouts": "FoundSwarm", "whereabouts_of": "swarm_of_run"},
    "gossip.live.name_lookup": {"Names": "NameLookup"},
    "gossip.live.workers": {"LoopWorkers": "LiveWorkers"},
    "gossip.places.batch_systems": {"Job": "BatchJob"},
    "gossip.places.child_guard": {"Lifeline": "ChildGuard"},
    "gossip.protocol.exchanging.batch_size": {"Batching": "BatchSize"},
    "gossip.protocol.course.checkpoint_timing": {"Saving": "CheckpointTiming"},
    "gossip.protocol.exchanging.congestion": {"Window": "CongestionWindow", "Windows": "CongestionWindows"},
    "gossip.protocol.ending.dimension_exchange": {"Cube": "DimensionExchange"},
    "gossip.protocol.connections.duplicate_keys": {"Twins": "DuplicateKeys"},
    "gossip.protocol.exchanging.frequency": {"Figures": "Measurements"},
    "gossip.protocol.ending.final_averaging": {"Settling": "FinalAveraging"},
    "gossip.protocol.members.member_table": {"Roster": "MemberTable"},
    "gossip.protocol.connections.network_partition": {"Severed": "NetworkPartition"},
    "gossip.protocol.exchanging.queueing_delay": {"Queues": "QueueingDelay"},
    "gossip.protocol.resume_state": {"Memory": "ResumeState"},
    "gossip.protocol.connections.split_detection": {"Views": "SplitDetection"},
    "gossip.protocol.exchanging.token_bucket": {"Bucket": "TokenBucket"},
    "gossip.runs.node_result": {"outcome_of": "node_result"},
    "gossip.sim.exchange_audit": {"Witness": "ExchangeAudit", "WitnessedWorkers": "AuditedWorkers"},
    "gossip.sim.machine": {"Pace": "Timing"},
    "gossip.sim.quadratic": {"Bowl": "Quadratic", "bowl_data": "quadratic_data"},
    "gossip.sweep.ranking": {"standings": "ranking"},
    "gossip.sweep.sweep_file": {"Orders": "SweepRequest", "read_orders": "read_sweep"},
    "gossip.training.effect_stages": {"Work": "EffectStages"},
    "gossip.training.unreadable_blocks": {"Lost": "UnreadableBlocks"},
    "gossip.ui.console": {"NodeRow": "NodeHistory"},
    "gossip.web.models": {"text": "saved_page"},
}


class _OldNames:
    """Import finder and loader for MOVED. Python asks it last, after it has found no file of that name."""

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        return ModuleSpec(name, cast("Loader", self)) if name in MOVED else None

    def create_module(self, spec: ModuleSpec) -> None:
        """None: Python makes an empty module, which `exec_module` replaces."""

    def exec_module(self, module: ModuleType) -> None:
        """Make the old name refer to the new module itself, so that a class is the same object under both names."""
        new = importlib.import_module(MOVED[module.__name__])
        for old_name, name in RENAMED.get(new.__name__, {}).items():
            setattr(new, old_name, getattr(new, name))
        sys.modules[module.__name__] = new


def install() -> None:
    """Add the finder to Python's import system. Calling it again does nothing."""
    if not any(isinstance(finder, _OldNames) for finder in sys.meta_path):
        sys.meta_path.append(_OldNames())
