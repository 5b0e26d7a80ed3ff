"""Test helper that downloads one trainer's model to another trainer, without a network."""

from gossip.builtin.training.trainer import Trainer


def download(newcomer: Trainer, donor: Trainer) -> None:
    """Send all parts of `donor`'s model to `newcomer`, and have the newcomer evaluate them.

    The model is not loaded yet: the caller then calls `accept_download` or `transfer.drop`.
    """
    # b"d" stands for the donor's public key.
    for request in newcomer.transfer.requests():
        encoded = donor.transfer.encode(request)
        assert encoded is not None
        newcomer.transfer.keep(b"d", request.index, encoded.body, keeps_all_copies=False)
    newcomer.compare_donors((b"d",))
