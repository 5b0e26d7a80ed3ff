"""Tests whether this node is reachable at its advertised addresses, by asking connected members to dial back.

Each of our addresses is tested once, shortly after our first link opens, unless a peer has already dialed us at that
address. If two members cannot reach the address (or the only member fails twice), we stop advertising it, and test it
again every ten minutes. A node without any reachable address only makes outgoing connections, and relies on hole
punching. An address at a meeting point is never tested, and so is always advertised.

This node also dials back for other members. A member may request tests only of its own addresses, a few times a minute,
so that it cannot use this node to dial a third party. A member could also claim an address that points to our own
machine. Loopback and link-local addresses are therefore tried only if this node advertises such an address itself. The
answer says only whether the member was reached, and reveals nothing about other services at the address.
"""

import math
import random
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field

from gossip.swarm.protocol.connections.targets import is_forbidden, is_private
from gossip.swarm.protocol.interface.events import Effect, Emit, Send, TryAddress
from gossip.swarm.protocol.interface.messages import DialBack, DialBackRequest
from gossip.swarm.protocol.interface.routes import Route, parse_meeting_point
from gossip.swarm.protocol.interface.wire_events import AddressTried, LinkUp
from gossip.swarm.protocol.members.membership import Membership

FIRST_TEST_S = 5.0  # delay from the first link to the first test; a peer often dials us sooner, so no test is needed
ANSWER_WITHIN_S = 6.0  # timeout of a request; the peer's attempt takes 3 s at most
RETRY_INTERVAL_S = 5.0  # wait before the next request for the same address
FAILURES_TO_WITHDRAW = 2  # failed attempts after which an address is no longer advertised
RETEST_S = 600.0  # time between tests of an address that could not be reached
DIAL_BACKS_MAX = 4  # maximum number of concurrent dial-backs for peers
DIAL_BACKS_PER_PEER_MAX = 8  # maximum number of dial-backs for one peer within DIAL_BACK_WINDOW_S
DIAL_BACK_WINDOW_S = 60.0
DIAL_BACK_HISTORY_MAX = 256
USUAL_PORT = 7700  # suggested instead of an ephemeral port, which changes with every start
EPHEMERAL_PORT_MIN = 32_768
INCONCLUSIVE_CODES = ("BUSY", "NOT_YOURS", "CANNOT_DIAL")  # answers that do not tell whether we can be reached


@dataclass(slots=True)
class _AddressTest:
    """The test of one of our own addresses."""

    next_at: float = math.inf
    code: str | None = None  # error code of the last test: "" if the address is reachable, None if it is untested
    asked_peer: bytes = b""  # the peer whose answer is awaited
    failed_peers: list[bytes] = field(default_factory=list)  # peers that could not reach it, since the last result


class Reachability:
    """Asks neighbours to test our addresses, and tests their addresses in return."""

    def __init__(self, membership: Membership, rng: random.Random) -> None:
        self._membership = membership
        self._rng = rng
        self._tests = {address: _new_address_test(address) for address in _split_addresses(membership.address)}
        self._links: dict[bytes, str | None] = {}  # peer -> the addresses in its handshake; None if we dialed the peer
        self._has_punched = False
        self._pending_dial_backs: dict[tuple[bytes, str], float] = {}  # pending dial-backs: (peer, address) -> deadline
        # The peer and time of each recent dial-back.
        self._recent_dial_backs: deque[tuple[bytes, float]] = deque(maxlen=DIAL_BACK_HISTORY_MAX)

    @property
    def addresses(self) -> str:
        """All addresses of this machine, comma-separated, whether or not peers can reach them."""
        return ",".join(self._tests)

    def on_link_up(self, link: LinkUp, now: float) -> list[Effect]:
        """Register a link, and schedule the first tests.

        If we have only one listening address, an incoming link proves that this address is reachable. A hole-punched or
        relayed link proves nothing.
        """
        self._links[link.peer] = None if link.dialed else link.address
        self._has_punched |= link.route == Route.PUNCHED
        direct_addresses = [address for address in self._tests if not parse_meeting_point(address)]
        if not link.dialed and link.route == Route.DIALED and len(direct_addresses) == 1:
            test = self._tests[direct_addresses[0]]
            return self._finish_test(direct_addresses[0], test, "", now) if test.code != "" else []
        for test in self._tests.values():
            if test.code is None:
                test.next_at = min(test.next_at, now + FIRST_TEST_S)
        return []

    def on_address_changed(self, address: str, now: float) -> list[Effect]:
        """Advertise this machine's changed addresses, and schedule tests of the new ones."""
        old_tests = self._tests
        self._tests = {}
        for new_address in _split_addresses(address):
            self._tests[new_address] = old_tests.get(new_address) or _new_address_test(new_address, now + FIRST_TEST_S)
        advertised = self._reachable_addresses()
        self._membership.set_address(advertised)
        return [Emit("address_changed", {"address": address, "was": ",".join(old_tests), "advertised": advertised})]

    def on_link_down(self, peer: bytes) -> None:
        self._links.pop(peer, None)

    def on_message(self, peer: bytes, message: DialBackRequest | DialBack, now: float) -> list[Effect]:
        if isinstance(message, DialBack):
            return self._on_answer(peer, message, now)
        return self._on_request(peer, message.address, now)

    # -- Our own addresses ---------------------------------------------------------------------------

    def on_tick(self, now: float) -> list[Effect]:
        effects: list[Effect] = []
        for address, test in self._tests.items():
            if now >= test.next_at:
                effects += self._request_dial_back(address, test, now)
        return effects

    def _on_answer(self, peer: bytes, answer: DialBack, now: float) -> list[Effect]:
        test = self._tests.get(answer.address)
        if test is None or test.asked_peer != peer:
            return []  # this peer was not asked
        test.asked_peer = b""
        if not answer.code:
            return self._finish_test(answer.address, test, "", now)
        if answer.code not in INCONCLUSIVE_CODES:
            test.failed_peers.append(peer)
        if len(test.failed_peers) >= FAILURES_TO_WITHDRAW:
            return self._finish_test(answer.address, test, answer.code, now)
        test.next_at = now + RETRY_INTERVAL_S
        return []

    def _request_dial_back(self, address: str, test: _AddressTest, now: float) -> list[Effect]:
        """Ask a peer to dial us at `address`. Prefer a peer that has not yet failed to reach the address."""
        test.next_at = now + ANSWER_WITHIN_S + RETRY_INTERVAL_S
        is_advertised = address in _split_addresses(self._membership.address)
        candidates = [peer for peer, handshake_addresses in self._links.items() if self._membership.is_alive(peer)]
        # A peer tests only addresses that it knows to be ours. A peer that we dialed learned all our addresses in the
        # handshake. Other peers know only the addresses that we still advertise.
        candidates = [peer for peer in candidates if is_advertised or self._links[peer] is None]
        preferred = [peer for peer in candidates if peer not in test.failed_peers] or candidates
        if not preferred:
            return []
        test.asked_peer = self._rng.choice(preferred)
        return [Send(test.asked_peer, DialBackRequest(address))]

    def _finish_test(self, address: str, test: _AddressTest, code: str, now: float) -> list[Effect]:
        is_unchanged = test.code == code
        test.code = code
        test.asked_peer = b""
        test.failed_peers.clear()
        test.next_at = now + RETEST_S if code else math.inf
        advertised = self._reachable_addresses()
        if advertised != self._membership.address:
            self._membership.set_address(advertised)
        advice = "" if not code or advertised or is_unchanged or self._has_punched else _advice(address)
        return [Emit("reachability", {"address": address, "code": code, "advertised": advertised, "advice": advice})]

    def _reachable_addresses(self) -> str:
        """Return our addresses, except the addresses that peers could not reach."""
        return ",".join(address for address, test in self._tests.items() if not test.code)

    # -- Addresses of peers --------------------------------------------------------------------------

    def _on_request(self, peer: bytes, address: str, now: float) -> list[Effect]:
        self._pending_dial_backs = {
            dial_back: until for dial_back, until in self._pending_dial_backs.items() if now < until
        }
        if refusal := self._refusal_code(peer, address, now):
            return [
                Emit("dial_back_refused", {"peer": peer.hex()[:8], "address": address, "code": refusal}),
                Send(peer, DialBack(address, refusal)),
            ]
        self._pending_dial_backs[peer, address] = now + ANSWER_WITHIN_S
        self._recent_dial_backs.append((peer, now))
        return [TryAddress(peer, address)]

    def on_tried(self, tried: AddressTried) -> list[Effect]:
        self._pending_dial_backs.pop((tried.peer, tried.address), None)
        code = tried.code if tried.code in ("", *INCONCLUSIVE_CODES) else "UNREACHABLE"
        return [Send(tried.peer, DialBack(tried.address, code))]

    def _refusal_code(self, peer: bytes, address: str, now: float) -> str:
        member = self._membership.members.get(peer)
        peer_addresses = [
            *_split_addresses(member.address if member is not None else ""),
            *_split_addresses(self._links.get(peer) or ""),
        ]
        if address not in peer_addresses:
            return "NOT_YOURS"
        if parse_meeting_point(address) or is_forbidden(address, self.addresses):
            return "CANNOT_DIAL"
        recent = sum(asker == peer and now - at < DIAL_BACK_WINDOW_S for asker, at in self._recent_dial_backs)
        return "BUSY" if len(self._pending_dial_backs) >= DIAL_BACKS_MAX or recent >= DIAL_BACKS_PER_PEER_MAX else ""


def _split_addresses(addresses: str) -> Iterable[str]:
    return addresses.split(",") if addresses else ()


def _new_address_test(address: str, first_at: float = math.inf) -> _AddressTest:
    return _AddressTest(code="") if parse_meeting_point(address) else _AddressTest(first_at)


def _advice(address: str) -> str:
    if is_private(address):
        return (
            f"others cannot dial this node at {address}, as is usual behind a router or firewall: it still takes "
            "part in training, but newcomers need another member's ticket"
        )
    port = address.rpartition(":")[2]
    fixed_port = port if port.isdigit() and int(port) < EPHEMERAL_PORT_MIN else USUAL_PORT
    return (
        f"others cannot dial this node at {address}: it still takes part in training; "
        "to let newcomers join through it, "
        f"forward TCP port {fixed_port} to this machine and pass --listen {fixed_port} --advertise HOST:{fixed_port}, "
        "or use --meet"
    )
