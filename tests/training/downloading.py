"""A newcomer's download between two trainers, without a node or a network."""

from __future__ import annotations

from gossip.protocol.interface.messages import Purpose
from gossip.training.trainer import Trainer


def download(newcomer: Trainer, donor: Trainer) -> None:
    """Fetch and compare all fragments. The caller accepts them, or drops them."""
    for request in newcomer.transfer.requests(Purpose.JOIN):
        encoded = donor.transfer.encode(request)
        assert encoded is not None
        newcomer.transfer.keep(b"d", request.index, encoded.body, is_audited=False)
    newcomer.compare_donors((b"d",))
