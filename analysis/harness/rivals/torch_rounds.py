"""Runs the synchronous methods of rounds.py on PyTorch models, over gloo or within one process.

These methods (all-reduce, local SGD, DiLoCo and SparseLoCo) are the baselines, or rivals, for gossip.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch
from torch import distributed, nn

from gossip.errors import SpecError
from harness.rivals.packing import FP32, INT4
from harness.rivals.rounds import OUTER_SETTINGS, OuterOptimizer, round_bytes, round_trip
from harness.rivals.sparse_loco import SPARSE, with_feedback
from harness.rivals.task import Vector

PACKINGS = {"all-reduce": FP32, "local": FP32, "diloco": FP32, "diloco4": INT4, "sparse": SPARSE}


class Rival:
    """One member's state in a method that trains in synchronous rounds.

    Args:
        method: A key of PACKINGS and the steps per round, as in "local-64".
        model: The member's model, which each round overwrites.

    Raises:
        SpecError: If `method` does not have that form.
    """

    def __init__(self, method: str, model: nn.Module) -> None:
        name, _, period = method.rpartition("-")
        if name not in PACKINGS or not period.isdigit() or int(period) == 0:
            raise SpecError(f"{method}: expected one of {', '.join(PACKINGS)} and a period in steps, such as local-64")
        self.period = int(period)
        self.packing = PACKINGS[name]
        self._parameters = list(model.parameters())
        self._outer = OuterOptimizer(self._read(), *OUTER_SETTINGS["diloco" if name.startswith("diloco") else "local"])
        self._residual = np.zeros_like(self._outer.x)

    def update(self) -> Vector:
        """Return this member's contribution to the round's mean update."""
        update = self._read() - self._outer.x
        return with_feedback(update, self._residual) if self.packing is SPARSE else update

    def apply(self, mean: Vector) -> None:
        """Make an outer step with the mean update, and load the result into the model."""
        nn.utils.vector_to_parameters(torch.tensor(self._outer.step(mean)), self._parameters)

    def round_over_gloo(self) -> None:
        """Average the members' updates with `torch.distributed`, and apply the mean.

        Float32 updates are all-reduced, and sparse updates are all-gathered. With 4 bits, each member averages one part
        of the vector, and sends that part to all others.
        """
        update = self.update()
        members = distributed.get_world_size()
        pack, unpack = self.packing
        if self.packing is FP32:
            distributed.all_reduce(torch.from_numpy(update))
            self.apply(update / members)
        elif self.packing is SPARSE:
            self.apply(np.mean([unpack(body, update.size) for body in _all_to_all([pack(update)] * members)], 0))
        else:
            parts = np.pad(update, (0, -update.size % members)).reshape(members, -1)
            part_mean = np.mean(
                [unpack(body, parts.shape[1]) for body in _all_to_all([pack(part) for part in parts])], 0
            )
            means = [unpack(body, part_mean.size) for body in _all_to_all([pack(part_mean)] * members)]
            self.apply(np.concatenate(means)[: update.size])

    def _read(self) -> Vector:
        return nn.utils.parameters_to_vector(self._parameters).detach().numpy()


def round_in_process(rivals: Sequence[Rival]) -> float:
    """Run one round for all members without a network, and return the bytes that each would have sent."""
    packing = rivals[0].packing
    members = len(rivals)
    mean = np.mean([round_trip(rival.update(), packing) for rival in rivals], 0)
    for rival in rivals:
        rival.apply(mean if packing is SPARSE else round_trip(mean, packing))
    return (members - 1) * len(packing.pack(mean)) if packing is SPARSE else round_bytes(mean.size, members, packing)


def _all_to_all(bodies: Sequence[bytes]) -> list[bytes]:
    """Send `bodies[i]` to member i, and return the body received from each member. All must have the same length."""
    sent = torch.frombuffer(bytearray().join(bodies), dtype=torch.uint8).view(len(bodies), -1)
    received = torch.empty_like(sent)
    distributed.all_to_all_single(received, sent)
    return [row.tobytes() for row in received.numpy()]
