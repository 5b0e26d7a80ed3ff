"""Makes a swarm independent of its members' speed, for tests that must pass while processes stall for seconds.

With the shipped settings, a member that is silent for 4 s is declared dead, cannot be joined, and is assumed to have
kept training meanwhile, which can end a short run. With these settings, peers wait for it, and count only the steps
that it has reported. A crash is still detected in the usual time, because it breaks the member's connections.
"""

import zmq
from pytest import MonkeyPatch

from gossip.node import start as node_start
from gossip.swarm.net import sockets
from gossip.swarm.net.client import SwarmClient
from gossip.swarm.net.join import join_swarm

PATIENT = "TEST_IS_PATIENT"  # the fork servers call `be_patient` in each process that has this environment variable
TIMEOUT_S = 120.0  # only a failing test waits this long
TIMEOUTS = (
    "loop.joined_model.STEP_COUNT_TIMEOUT_S",
    "loop.node.CLOSE_TIMEOUT_S",
    "swarm.net.accepting.HELLO_TIMEOUT_S",
    "swarm.net.client.WELCOME_TIMEOUT_S",
    "swarm.net.dialing.DIAL_TIMEOUT_S",
    "swarm.protocol.ending.final_mean.TRAINING_WAIT_S",
    "swarm.protocol.ending.final_eval.WAIT_S",
    "swarm.protocol.members.membership.SILENT_S",
    "swarm.protocol.members.probes.PROBE_TIMEOUT_S",
)


def be_patient(patch: MonkeyPatch) -> None:
    """Apply the settings to all nodes and clients that this process starts."""
    for name in TIMEOUTS:
        patch.setattr(f"gossip.{name}", TIMEOUT_S)
    for option in zmq.HEARTBEAT_TIMEOUT, zmq.HANDSHAKE_IVL:
        patch.setitem(sockets._OPTIONS, option, int(1000 * TIMEOUT_S))
    patch.setattr(SwarmClient.refresh, "__defaults__", (TIMEOUT_S,))
    patch.setattr(
        node_start, "join_swarm", lambda transport, ticket, _, spec: join_swarm(transport, ticket, TIMEOUT_S, spec)
    )

    # Frequent reports, offers and probes keep the progress current. A stalled member is not too far behind to count.
    patch.setattr("gossip.swarm.protocol.run_state.model_progress.SLACK_S", TIMEOUT_S)
    patch.setattr("gossip.swarm.protocol.run_state.model_progress.OFFER_EVERY_S", 0.1)
    patch.setattr("gossip.loop.sync.loop_as_trainer.REPORT_S", 0.05)
    patch.setattr("gossip.swarm.protocol.members.membership.PROBE_INTERVAL_S", 0.1)
