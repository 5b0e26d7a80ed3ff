"""Trains a Keras 3 model in a swarm, on the JAX, TensorFlow or PyTorch backend.

import gossip.keras

member = gossip.keras.callback("TICKET")  # to start a swarm instead: callback(steps=10_000)
model.fit(x, y, epochs=100, callbacks=[member])  # ends with the common final model

The first member's callback prints the ticket.
"""

from importlib.util import find_spec

from gossip.errors import MissingExtraError
from gossip.platforms.shell import install_extra

if find_spec("keras") is None:
    raise MissingExtraError(f"gossip.keras needs Keras 3, beside JAX, TensorFlow or PyTorch: {install_extra('keras')}")

from gossip.keras.hooks import GossipCallback, callback
from gossip.keras.swarm import Swarm

__all__ = ["GossipCallback", "Swarm", "callback"]
