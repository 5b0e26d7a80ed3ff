"""Decides which peers may connect to this node.

A peer's public key is checked during the handshake, through ZAP (the ZeroMQ Authentication Protocol). Then its first
message, the hello, must prove that it may join the swarm.

One Admission serves all the ROUTER sockets of a ZeroMQ context, which has a single ZAP address.
"""

import zmq
from zmq.utils import z85

from gossip.swarm.net.security import HelloRefusal, HelloVerifier, VerifiedHello
from gossip.swarm.net.sockets import LinkContext, Message

LISTENER_DOMAIN = b"gossip"  # the ZAP domain of the listening socket
_ZAP_ENDPOINT = "inproc://zeromq.zap.01"


class Admission:
    """Authenticates incoming connections.

    Attributes:
        zap: The socket for ZAP (ZeroMQ Authentication Protocol) requests. Call `answer_zap` when it is readable.
        spec: The serialised experiment, which is sent to peers whose hello asks for it.
    """

    def __init__(self, context: LinkContext) -> None:
        self.spec = b""
        self._guard = context.guard
        self._verifier: HelloVerifier | None = None
        self._banned: dict[bytes, None] = {}
        # Maps a ZAP domain to the only key that is allowed in it, and to that peer's IP address.
        self._expected_peers: dict[bytes, tuple[bytes, str]] = {}
        self._domain_count = 0
        self.zap = context.zmq_context.socket(zmq.REP)
        self.zap.bind(_ZAP_ENDPOINT)
        context.poller.register(self.zap, zmq.POLLIN)

    def admit(self, verifier: HelloVerifier, spec: bytes) -> None:
        """Start admitting peers whose hello passes `verifier`."""
        self._verifier = verifier
        self.spec = spec

    def ban(self, peer: bytes) -> None:
        self._banned[peer] = None

    def is_banned_or_blocked(self, peer: bytes, now: float) -> bool:
        """Return whether this key is banned, or temporarily blocked for flooding."""
        return peer in self._banned or self._guard.blocked_seconds_left(peer, now) > 0

    def expect(self, peer: bytes, host: str) -> bytes:
        """Create a ZAP domain that admits only `peer`, and is valid until `forget`.

        Args:
            peer: The expected public key.
            host: The IP address whose rate limit applies to this peer's traffic.
        """
        self._domain_count += 1
        domain = b"%d" % self._domain_count
        self._expected_peers[domain] = peer, host
        return domain

    def forget(self, domain: bytes) -> None:
        del self._expected_peers[domain]

    def answer_zap(self, now: float) -> None:
        """Answer pending ZAP requests. Accept any key that is not banned or blocked; `verify` checks the hello later.

        The key becomes the connection's `User-Id`.
        """
        while True:
            try:
                request = self.zap.recv_multipart(zmq.NOBLOCK)
            except zmq.Again:
                return
            domain = request[2]
            host = request[3].decode()
            mechanism = request[5]
            keys = request[6:]
            is_allowed = mechanism == b"CURVE" and len(keys) == 1 and self._is_key_allowed(keys[0], domain, host, now)
            status, user_id = (b"200", z85.encode(keys[0])) if is_allowed else (b"400", b"")
            # The reply's frames are: version, request id, status code, status text, user id and metadata.
            self.zap.send_multipart([b"1.0", request[1], status, b"", user_id, b""])

    def verify(self, message: Message, peer: bytes) -> VerifiedHello | HelloRefusal:
        """Check that the first message of a connection is a valid hello."""
        if self._verifier is None:
            return HelloRefusal("NOT_READY", "this node is itself still joining; try again in a moment")
        if message.frame_count != 1:
            return HelloRefusal("BAD_HELLO", "the first message on a link must be a hello of one frame")
        return self._verifier.verify(message.frames[0].bytes, peer)

    def close(self) -> None:
        self.zap.close(linger=0)

    def _is_key_allowed(self, key: bytes, domain: bytes, host: str, now: float) -> bool:
        if domain != LISTENER_DOMAIN:
            expected_key, host = self._expected_peers.get(domain, (b"", ""))
            if key != expected_key:
                return False
        return key not in self._banned and self._guard.allows_key(key, host, now)
