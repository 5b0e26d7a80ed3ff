"""A run as the Python API returns it, with its result and its learning curves."""

from dataclasses import dataclass, field
from operator import itemgetter
from pathlib import Path
from typing import Any

from gossip.builtin.runs.class_report import class_notes
from gossip.errors import writing_to
from gossip.node.folder import RunFolder
from gossip.node.loss_plot import loss_picture
from gossip.node.observe import read_events
from gossip.node.record import Record
from gossip.node.swarm_curves import value_of
from gossip.node.timeline import moments_of
from gossip.util.atomic_files import write_atomically


@dataclass(frozen=True, slots=True)
class Run:
    """A run. `folder` holds its files, and `result` has its metrics as `--json` prints them."""

    folder: Path
    result: dict[str, Any] = field(repr=False)
    # Set if the result is not one that a launcher or the simulator has stored, but was put together from this record.
    record: Record | None = field(default=None, repr=False, compare=False)

    @property
    def accuracy(self) -> float | None:
        """The saved model's accuracy on all held-out samples, 0 to 1; None if no real model was trained.

        If members train on their own data, `result["untested"]` lists the classes that the accuracy does not cover.
        """
        # "saved_instead" describes the best node's model, if that model was saved instead of the mean of all models.
        if best_node_model := self.result.get("saved_instead"):
            return float(best_node_model["accuracy"])
        mean_model = self.result.get("accuracy_of_mean_model")
        return self.result["accuracy_mean"] if mean_model is None else mean_model

    @property
    def loss(self) -> float | None:
        """The mean of the members' final losses on held-out samples; None unless a program has measured them."""
        return self.result.get("loss_mean")

    @property
    def balanced_accuracy(self) -> float | None:
        """The mean of the classes' accuracies, 0 to 1; None if it was not measured."""
        return self.result.get("balanced_accuracy")

    @property
    def class_notes(self) -> list[str]:
        """Warnings about imbalanced classes and classes that are never predicted. Usually empty."""
        return class_notes(self.result)

    @property
    def nodes(self) -> list[dict[str, Any]]:
        """A record for each node: id, end, steps, samples, accuracy, bytes_sent, bytes_received, exchanges ..."""
        return self.result["nodes"]

    def curves(self) -> list[dict[str, Any]]:
        """Return the learning curves of all nodes.

        Returns:
            One record for each evaluation on held-out samples, in order of time. Its keys are `node`, `seconds` since
            the first node began to train, `samples` of the whole swarm, `bytes_sent` by this node, `accuracy` (0 to 1)
            and `loss`. A metric that was not measured is None.
        """
        nodes = self._record().history.nodes.values()
        started_at = min((node.joined_at for node in nodes if node.joined_at is not None), default=0.0)
        points = [point for node in nodes for point in node.points if "swarm_samples" in point]
        return [
            {
                "node": point["node"],
                "seconds": round(point["t"] - started_at, 3),
                "samples": point["swarm_samples"],
                "bytes_sent": point["bytes_sent"],
                "accuracy": value_of("accuracy", point),
                "loss": value_of("held_out_loss", point),
            }
            for point in sorted(points, key=itemgetter("t"))
            if value_of("accuracy", point) is not None or value_of("held_out_loss", point) is not None
        ]

    def moments(self) -> list[dict[str, Any]]:
        """Return a single learning curve for the whole swarm, as its metrics at successive moments in time.

        Returns:
            One record each time all live nodes have been evaluated again. Its keys are `seconds` of training, `samples`
            and `bytes_sent` of all nodes, `accuracy_mean`, `accuracy_min` and `loss_mean`. A metric that was not
            measured is None.

            A member's folder and a collected deployment give a few hundred records, with the members' training loss
            in `loss_mean`, and their latest evaluations in `held_out_loss_mean` and the accuracies. A loss that was not
            finite is NaN. For a program, `samples` counts steps.
        """
        if self.record is not None:
            return self.record.curves.moments()
        events = list(read_events(RunFolder(self.folder).events))
        records: dict[tuple[float, int], dict[str, Any]] = {}
        for moment in moments_of(events, "held_out_loss"):  # here `accuracy_mean` holds the mean loss
            loss_only = {"accuracy_mean": None, "accuracy_min": None, "loss_mean": moment.accuracy_mean}
            records[moment.seconds, moment.samples] = moment._asdict() | loss_only
        for moment in moments_of(events):
            key = moment.seconds, moment.samples
            records[key] = records.get(key, {"loss_mean": None}) | moment._asdict()
        return [records[key] for key in sorted(records)]

    def plot(self, path: str | Path, *others: Run) -> Path:
        """Write an SVG file of the loss against time and against bytes, for this run and `others`, and return its path.

        Raises:
            GossipError: If a run's log cannot be read, or the file cannot be written.
        """
        picture = loss_picture([run._record() for run in (self, *others)])
        with writing_to(Path(path), "choose another place"):
            write_atomically(Path(path), picture.encode())
        return Path(path)

    def _record(self) -> Record:
        return self.record or Record(self.folder, (RunFolder(self.folder),))


def open_run(folder: str | Path) -> Run:
    """Open a run of the built-in trainer or of your own program. One that still goes on is read as far as it is.

    Args:
        folder: The folder of a run or of any of its members, its name under runs/, or what `gossip deploy collect`
            has written.

    Returns:
        The run, with all of its members.

    Raises:
        GossipError: If there is no such run, or it cannot be read.
    """
    record = Record.open(folder)
    return Run(record.path, record.result(), None if record.has_swarm_result else record)
