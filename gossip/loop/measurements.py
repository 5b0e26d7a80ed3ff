"""Takes a loop's losses, logged values and evaluations to its member's status and record, without waiting for a GPU.

A value on a device is copied in the background, and reported after a later step. All methods run on the user's thread.
"""

import math
import re
import time
from collections.abc import Callable, Mapping
from numbers import Real
from typing import Any

from gossip.errors import SpecError
from gossip.loop.node import BackgroundNode
from gossip.loop.sync.loop_as_trainer import LoopAsTrainer
from gossip.node.history import POINT_FIELDS
from gossip.node.swarm_curves import HELD_OUT, value_of
from gossip.swarm.protocol.reporting import REPORT_EVERY_S, ZERO_LOSS

# Returns a number once it has arrived, and None before. With True, it waits.
Reading = Callable[[bool], float | None]

LOSS_EVERY_S = REPORT_EVERY_S / 2  # so that each status has a new loss
READING_S_MAX = 10.0  # a value that has not arrived by then gives way to a newer one
VALUES_MAX = 32  # in one event
NAME_CHARS_MAX = 64
# The fields of events and statuses. A value of such a name is recorded with "own_" before it.
RESERVED_NAMES = frozenset((
    *POINT_FIELDS, "run_s", "node", "event", "peer", "name", "key", "address", "state", "phase", "left_out",
    "looked_at", "loss", "is_loss_finite", "progress", "samples_per_s", "bytes_received", "worth", "links", "members",
    "limit", "speed_up", "age_s",
))  # fmt: skip


def start_reading(value: Any) -> Reading:
    """Return the reading of a number, or of an array with one. A JAX array is read once it has been computed."""
    if not hasattr(value, "copy_to_host_async"):
        number = float(value)
        return lambda wait: number
    value.copy_to_host_async()

    def read(wait: bool) -> float | None:
        # An array is deleted once the loop has donated it to a compiled function. Its value then stays unknown.
        return float(value.item()) if not value.is_deleted() and (wait or value.is_ready()) else None

    return read


class Measurements:
    """The values that are on their way.

    Args:
        member: Returns the member's trainer and node, which are replaced when it unfreezes parameters.
        start: Like `start_reading`, for the library's tensors.
        clock: Monotonic seconds.
    """

    def __init__(
        self,
        member: Callable[[], tuple[LoopAsTrainer, BackgroundNode]],
        start: Callable[[Any], Reading] = start_reading,
        clock: Callable[[], float] = time.perf_counter,
    ) -> None:
        self._member = member
        self._start = start
        self._clock = clock
        self._loss: Reading | None = None
        self._next_loss_at = self._loss_expires_at = self._next_values_at = -math.inf
        self._logged: dict[str, Any] = {}  # the latest values, which wait for their turn
        self._readings: dict[str, Reading] = {}

    @property
    def wants_loss(self) -> bool:
        return self._clock() >= self._next_loss_at

    def on_loss(self, loss: Any) -> None:
        """Report a training loss, unless it is a tensor and another was read just now. Raises SpecError."""
        if isinstance(loss, Real) or self.wants_loss:
            self.poll()
            self._next_loss_at = self._clock() + LOSS_EVERY_S
            # A device may be seconds behind the loop, and would never deliver if each reading replaced the last.
            if self._loss is None or self._clock() > self._loss_expires_at:
                self._loss, self._loss_expires_at = self._reading("loss", loss), self._clock() + READING_S_MAX
        self.poll()

    def on_values(self, values: Mapping[str, Any]) -> None:
        """Record the latest value of each name, about once a second. Raises SpecError if one is not a number."""
        for name, value in values.items():
            if not hasattr(value, "__float__") or math.prod(getattr(value, "shape", ())) != 1:
                raise _not_a_number(name, value)
            self._logged[name] = value.detach() if hasattr(value, "detach") else value
        self.poll()

    def on_evaluation(self, values: Mapping[str, Any]) -> None:
        """Record a trainer's figures on held-out samples now. Whatever is not one number is left out."""
        numbers = {}
        for name, value in values.items():
            try:
                numbers[str(name)] = float(None if isinstance(value, str | bytes) else value)  # type: ignore[arg-type]
            except TypeError, ValueError, RuntimeError:
                continue
        self._record(numbers, is_evaluation=True)

    def poll(self, wait: bool = False) -> None:
        """Report the values that have arrived. With `wait`, as the member leaves, report all."""
        if self._loss is not None and (loss := self._loss(wait)) is not None:
            self._loss = None
            self._member()[0].loss = loss or ZERO_LOSS
        self._record_arrived(wait)
        if self._logged and (wait or self._clock() >= self._next_values_at + READING_S_MAX * bool(self._readings)):
            self._next_values_at = self._clock() + REPORT_EVERY_S
            logged, self._logged = self._logged, {}
            self._readings = {name: self._reading(name, value) for name, value in logged.items()}
            self._record_arrived(wait)

    def _record_arrived(self, wait: bool) -> None:
        if self._readings:
            arrived = {name: value for name, read in self._readings.items() if (value := read(wait)) is not None}
            self._readings = {name: read for name, read in self._readings.items() if name not in arrived}
            held_out = {name: value for name, value in arrived.items() if re.match(HELD_OUT, name)}
            self._record(held_out, is_evaluation=True)
            self._record({name: arrived[name] for name in arrived if name not in held_out}, is_evaluation=False)

    def _reading(self, name: str, value: Any) -> Reading:
        try:
            return self._start(value)
        except TypeError, ValueError, RuntimeError:
            if getattr(value, "is_deleted", bool)():
                return lambda wait: None
            raise _not_a_number(name, value) from None

    def _record(self, values: dict[str, float], *, is_evaluation: bool) -> None:
        if not values:
            return
        trainer, node = self._member()
        if is_evaluation and "loss" in values:
            values = {"held_out_loss" if name == "loss" else name: value for name, value in values.items()}
        if (accuracy := value_of("accuracy", values)) is not None and 0 <= accuracy <= 1:
            trainer.accuracy = accuracy
        if "accuracy" in values and not 0 <= values["accuracy"] <= 1:  # such as a percentage
            values["own_accuracy"] = values.pop("accuracy")
        # Peers get only the first few values.
        names = sorted(values, key=lambda name: value_of("held_out_loss", {name: 0.0}) is None)[:VALUES_MAX]
        fields = {(f"own_{name}" if name in RESERVED_NAMES else name)[:NAME_CHARS_MAX]: values[name] for name in names}
        node.record(fields, is_evaluation=is_evaluation)


def _not_a_number(name: str, value: Any) -> SpecError:
    return SpecError(f"swarm.log({name}={value!r:.60}): expected one number, such as the mean over a batch")
