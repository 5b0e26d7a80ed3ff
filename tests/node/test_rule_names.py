"""Tests that nodes cannot connect if they use different update rules (averaging algorithms) or codecs."""

import contextlib
import threading
from collections.abc import Iterator
from pathlib import Path

import msgpack
import pytest

from gossip.builtin import spec
from gossip.codec import Float32
from gossip.errors import NetworkError, PeerError, SpecError
from gossip.loop.member import LoopMember
from gossip.node.machine import MachineSettings
from gossip.node.options import NodeOptions
from gossip.node.start import LiveNode, open_transport
from gossip.rule import Rule
from gossip.swarm.net import security, wire
from gossip.swarm.net.join import join_swarm
from gossip.swarm.net.ledger import Ledger
from gossip.swarm.net.tickets import Ticket
from gossip.swarm.protocol.interface import messages as msg
from tests.loop.numbers import Weights, model, options

pytestmark = pytest.mark.usefixtures("long_loop_timeouts")
OPTIONS = NodeOptions(listen="127.0.0.1:0")


def node(rule: Rule | None) -> LiveNode:
    return LiveNode(security.KeyPair.new(), OPTIONS, MachineSettings(listen=OPTIONS.listen), None, rule)


@contextlib.contextmanager
def swarm(rule: Rule | None) -> Iterator[Ticket]:
    """Run a one-node swarm with this rule, and yield a ticket (an invitation) for joining it."""

    def serve() -> None:
        while not stop.is_set():
            first.transport.poll(0.01)

    with node(rule) as first:
        first.start_or_join(spec.load("mnist-mlp").description, None)
        stop = threading.Event()
        thread = threading.Thread(target=serve)
        thread.start()
        try:
            yield first.entry.ticket([(first.transport.address, first.transport.key)])
        finally:
            stop.set()
            thread.join()


@pytest.mark.parametrize("rule", [Rule(name="mine"), Rule(codec=Float32())])
def test_rule_mismatch_error_names_both_rules(rule: Rule) -> None:
    expected_error = (
        f"BAD_RULE.*'{rule.name}' with codec '{rule.codec.name}'.*swarm has rule 'gossip' with codec 'lattice'; ask"
    )
    with swarm(None) as ticket, node(rule) as joiner, pytest.raises(NetworkError, match=expected_error):
        joiner.start_or_join(None, ticket)


@pytest.mark.parametrize(
    ("swarm_rule", "joiner_rule"), [(None, Rule()), (Rule(name="my_rule-2", codec=Float32()),) * 2]
)
def test_matching_rule_and_clients_are_admitted(swarm_rule: Rule | None, joiner_rule: Rule) -> None:
    client = open_transport(security.KeyPair.new(), OPTIONS, Ledger())
    with swarm(swarm_rule) as ticket, node(joiner_rule) as joiner, contextlib.closing(client):
        joiner.start_or_join(None, ticket)
        assert join_swarm(client, ticket).greeting.rule == joiner_rule.name


def test_restart_with_different_rule_raises(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A restarted member skips the join handshake, and would otherwise train alone."""
    with LoopMember(model(Weights()), options(tmp_path / "a"), 1_000, "numbers") as first:
        with LoopMember(model(Weights()), options(tmp_path / "b", first.ticket), 0, "numbers") as other:
            saved_state = other.saved()
        monkeypatch.setattr("gossip.node.start._rule_and_codec_names", lambda rule: ("mine", "lattice"))
        with pytest.raises(NetworkError, match=r"BAD_RULE.*'mine'"):
            LoopMember(model(Weights()), options(tmp_path / "b", resume_from=saved_state), 0, "numbers")


def test_greeting_omits_default_rule_names_and_longest_names_fit_routing_id() -> None:
    assert wire.encode_greeting(msg.Greeting("0.4.0", "Anna")) == msgpack.packb(["0.4.0", "Anna"])
    a, b = (
        msg.Greeting("1" * msg.VERSION_CHARS_MAX, "\U0001f600" * msg.NAME_CHARS_MAX, name, name)
        for name in ("a" * msg.RULE_NAME_CHARS_MAX, "b" * msg.RULE_NAME_CHARS_MAX)
    )
    refusal = security.rule_refusal(a, b)
    assert len(security.make_routing_id(a)) <= 255
    assert refusal and security.parse_reply(security.encode_refusal(refusal), b"") == refusal


@pytest.mark.parametrize("name", ["x" * 25, "\x1b[2J", "two words"])
def test_overlong_or_unprintable_rule_name_is_rejected(name: str) -> None:
    for names in ((name, "lattice"), ("gossip", name)):
        with pytest.raises(PeerError):
            wire.decode_greeting(msgpack.packb(["", "", *names]))
    with pytest.raises(SpecError):
        node(Rule(name=name))
