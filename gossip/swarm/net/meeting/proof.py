"""Proves to a meeting point that a node owns its ZeroMQ CURVE key.

CURVE keys cannot sign, so the proof uses a key agreement. The server generates an X25519 key for each connection, as
the challenge. Both sides compute the shared secret, and the node sends an HMAC keyed with it. A proof therefore cannot
be replayed on another connection.

A dishonest server could send another member's public key as the challenge. It would learn only the HMAC, which reveals
neither the two members' shared secret nor their CURVE key (HSalsa20 of that secret).
"""

import hmac

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey

from gossip.errors import PeerError

_PURPOSE = b"gossip meeting point: register 1"


def prove(secret: bytes, challenge: bytes) -> bytes:
    """Return the proof that the node holds `secret`.

    Raises:
        PeerError: If `challenge` is not a usable public key.
    """
    private_key = X25519PrivateKey.from_private_bytes(secret)
    return _mac(private_key, challenge, challenge + private_key.public_key().public_bytes_raw())


class Verifier:
    """Checks a node's proof for one connection to the meeting point. Send `challenge` to the node first."""

    def __init__(self) -> None:
        self._private_key = X25519PrivateKey.generate()
        self.challenge = self._private_key.public_key().public_bytes_raw()

    def accepts(self, key: bytes, proof: bytes) -> bool:
        try:
            return hmac.compare_digest(proof, _mac(self._private_key, key, self.challenge + key))
        except PeerError:
            return False


def _mac(private_key: X25519PrivateKey, public_key: bytes, both_keys: bytes) -> bytes:
    try:
        shared_secret = private_key.exchange(X25519PublicKey.from_public_bytes(public_key))
    except ValueError as error:
        # The key is a curve point of small order, which makes the shared secret all zeros (RFC 7748, section 6.1).
        raise PeerError("MALFORMED", "a key of small order") from error
    return hmac.digest(shared_secret, _PURPOSE + both_keys, "sha256")
