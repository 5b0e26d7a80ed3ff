"""Estimates the speed-up from more nodes, by simulating the time to an accuracy for several swarm and data sizes.

    python analysis/speedup.py [SPEC] [--nodes 1 2 4 8] [--preset lan] [--step 20ms] [--out speedup.png] [--json]
        [--seeds 1 2 3] [--same-data] [--compare gossip-unscaled allreduce-free allreduce local-sgd-H32] [--keep FILE]

The script answers two questions, and fits a scaling law to each:

    same data   The data set is fixed, and split among n nodes. How much sooner than one node do they reach the target?
                Amdahl: 1 / (s + (1 - s) / n), where s is the serial fraction of the time; the limit is 1 / s.
    more data   Each node adds data. How much sooner do n nodes reach the target than one node with all their data?
                Gustafson: n - s (n - 1).

The target is the accuracy that one node reaches after the experiment's number of passes over that data, at its best
learning rate. Each measured time covers a complete run, including the learning rate's decay to 0 and the final
averaging. Runs of several lengths are simulated, and the time to an accuracy is interpolated between them. With
`train.scaling = "members"`, gossip adapts the learning rate to the number of nodes, so swarms use the single node's
settings except for `samples`. Without that setting, and for the methods of --compare, the learning rate is tuned for
each swarm. The method gossip-unscaled disables the scaling and keeps the single node's learning rate.

Communication explains only part of s. The main cause is that n parallel steps improve the model less than n sequential
steps. This effect is stronger for easier tasks and larger batches.

SPEC is any experiment. Its data is split evenly among the nodes, and --samples makes its runs shorter, for a quick
answer. Without SPEC, a small network trains on synthetic digits in batches of 8. Its steps are simulated as 20 ms long,
to imitate a larger network. This default takes about two minutes.

SPEC may also be a run's folder. A run of the built-in trainer stands for its experiment. A program cannot be simulated
from its folder, so the script prints the speed-up that the member measured.
"""

from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

from gossip.node.record import Record
from gossip.sim.conditions import PRESETS
from gossip.util.strict_json import strict_json
from gossip.util.units import parse_duration
from harness.cli import Argument, ArgumentParser, Option, run_script, text_table
from harness.finished_runs import Run, read_run
from harness.plots import PLOT_OPTION, new_figure, save_figure
from harness.tasks.time_to_accuracy import GOSSIP, RunSearch, Swarm, check_method

if TYPE_CHECKING:
    from matplotlib.figure import Figure

DIGITS = {  # the default experiment, on synthetic digits
    "name": "digits",
    "model": {"preset": "mlp"},
    "train": {"samples": 12_000, "batch": 8, "learning_rate": 0.01, "scaling": "members"},  # one pass
}
DIGITS_STEP_S = 0.02


@dataclass(frozen=True, slots=True)
class Point:
    """A swarm compared with one node that has the same data. `seconds` is None if the swarm was slower."""

    nodes: int
    data: float  # share of the data set
    accuracy: float
    seconds_alone: float
    seconds: float | None
    samples: float | None = None  # total over all nodes
    bytes_sent: float | None = None  # by one node
    learning_rate: float | None = None  # as set in the experiment, before any scaling

    @property
    def speedup(self) -> float | None:
        return None if self.seconds is None else self.seconds_alone / self.seconds


def measure_point(runs: RunSearch, swarm: Swarm) -> Point:
    """Compare the swarm's time to an accuracy with that of a single node that has the same data."""
    full_run = runs.single_node_result(swarm.data)
    single_node = runs.shortest_run(full_run.accuracy, Swarm(GOSSIP, 1, swarm.data)) or full_run
    common_fields = swarm.nodes, swarm.data, full_run.accuracy, single_node.seconds
    result = runs.shortest_run(full_run.accuracy, swarm)
    if result is None:
        return Point(*common_fields, None)
    return Point(*common_fields, result.seconds, result.samples, result.bytes_sent, runs.learning_rate_for(swarm))


# -- The laws ----------------------------------------------------------------------------------------


def amdahl(serial: float, nodes: float) -> float:
    return 1 / (serial + (1 - serial) / nodes)


def gustafson(serial: float, nodes: float) -> float:
    return nodes - serial * (nodes - 1)


def fit_amdahl(points: Sequence[Point]) -> float | None:
    """Fit the serial fraction by least squares on 1 / speedup, in which the law is linear. None without points."""
    return _fit_slope([(1 - 1 / p.nodes, 1 / p.speedup - 1 / p.nodes) for p in points if p.nodes > 1 and p.speedup])


def fit_gustafson(points: Sequence[Point]) -> float | None:
    """Fit the serial fraction by least squares on the speedup itself. Returns None without points."""
    return _fit_slope([(p.nodes - 1, p.nodes - p.speedup) for p in points if p.nodes > 1 and p.speedup])


def _fit_slope(points: Sequence[tuple[float, float]]) -> float | None:
    """Return the least-squares slope of a line through the origin, clipped to [0, 1], or None without points."""
    if not points:
        return None
    return min(1.0, max(0.0, sum(x * y for x, y in points) / sum(x * x for x, _ in points)))


@dataclass(frozen=True, slots=True)
class Scaling:
    """The measured points for each number of nodes, and the serial fractions fitted to them.

    `serial_same` is fitted to `same_data` by Amdahl's law, and `serial_more` to `more_data` by Gustafson's law.
    """

    same_data: list[Point]
    more_data: list[Point]
    serial_same: float | None
    serial_more: float | None
    compared: dict[str, list[Point]] = field(default_factory=dict)  # other methods, with the same data


def measure_scaling(
    runs: RunSearch, nodes: Sequence[int], methods: Sequence[str] = (), same_data: bool = False
) -> Scaling:
    """Measure the speed-up for each number of nodes.

    Args:
        runs: Simulates the experiment.
        nodes: The swarm sizes.
        methods: Other methods to measure on the whole data set.
        same_data: Whether to skip the series in which the data grows with the swarm, up to the whole data set.
    """
    fixed_data_points = [measure_point(runs, Swarm(GOSSIP, count)) for count in nodes]
    growing_data_points = (
        [] if same_data else [measure_point(runs, Swarm(GOSSIP, count, count / max(nodes))) for count in nodes]
    )
    rival_points = {name: [measure_point(runs, Swarm(name, count)) for count in nodes if count > 1] for name in methods}
    return Scaling(
        fixed_data_points,
        growing_data_points,
        fit_amdahl(fixed_data_points),
        fit_gustafson(growing_data_points),
        rival_points,
    )


# -- Output ------------------------------------------------------------------------------------------


def verdict(scaling: Scaling) -> str:
    """Summarise in one sentence whether more nodes help."""
    last = scaling.same_data[-1]
    if last.nodes == 1:
        return "nothing to compare with one node: give several numbers to --nodes"
    if scaling.serial_same is None or last.speedup is None or last.speedup <= 1:
        return f"no: with the same data {last.nodes} nodes take longer than one"
    current_speedup, doubled_speedup = (amdahl(scaling.serial_same, count) for count in (last.nodes, 2 * last.nodes))
    limit = f"about {1 / scaling.serial_same:.1f} times" if scaling.serial_same > 0 else "not in sight"
    return (
        f"with the same data {last.nodes} nodes are {last.speedup:.1f} times as fast as one; by Amdahl's law, with a "
        f"serial share of {scaling.serial_same:.0%},\n"
        f"twice as many would be {doubled_speedup / current_speedup - 1:.0%} faster than that, "
        f"and the limit is {limit}"
    )


COLUMNS = ("nodes", "data", "accuracy", "one node, s", "all, s", "speedup", "samples", "MB per node", "learning rate")


def rows(points: Sequence[Point]) -> list[tuple[str, ...]]:
    return [
        (
            f"{p.nodes}",
            f"{p.data:.0%}",
            f"{p.accuracy:.1%}",
            f"{p.seconds_alone:.1f}",
            f"{p.seconds:.1f}" if p.seconds else "longer",
            f"{p.speedup:.2f}" if p.speedup else "-",
            "-" if p.samples is None else f"{round(p.samples, -2):,.0f}",
            "-" if p.bytes_sent is None else f"{p.bytes_sent / 1e6:,.1f}",
            "-" if p.learning_rate is None else f"{p.learning_rate:.3g}",
        )
        for p in points
    ]


def figure(scaling: Scaling) -> Figure:
    """Plot the time to accuracy against the data size, and both speed-ups beside their fitted laws."""
    fig, (time_panel, amdahl_panel, gustafson_panel) = new_figure(3, width=11)
    valid_points = [p for p in scaling.more_data if p.seconds]
    single_node_seconds = [p.seconds_alone for p in scaling.more_data]
    time_panel.plot([100 * p.data for p in scaling.more_data], single_node_seconds, "o-", label="one node")
    time_panel.plot(
        [100 * p.data for p in valid_points], [p.seconds for p in valid_points], "o-", label="a node for each part"
    )
    time_panel.set(title="time to accuracy", xlabel="size of the data, % of all", ylabel="seconds", ylim=(0, None))
    time_panel.legend()
    laws: tuple[tuple[Any, str, list[Point], float | None, Callable[[float, float], float], str], ...] = (
        (amdahl_panel, "same data", scaling.same_data, scaling.serial_same, amdahl, "Amdahl"),
        (gustafson_panel, "data grows with the nodes", scaling.more_data, scaling.serial_more, gustafson, "Gustafson"),
    )
    for panel, title, points, serial, law, name in laws:
        nodes_max = max(p.nodes for p in scaling.same_data)
        node_counts = [1 + (nodes_max - 1) * step / 50 for step in range(51)]
        panel.plot(node_counts, node_counts, color="C7", linewidth=0.8, linestyle=":", label="linear speedup")
        if serial is not None:
            panel.plot(
                node_counts, [law(serial, n) for n in node_counts], color="C2", label=f"{name}, s = {serial:.1%}"
            )
        valid_points = [p for p in points if p.speedup]
        panel.plot(
            [p.nodes for p in valid_points], [p.speedup for p in valid_points], "o", color="C1", label="simulated"
        )
        panel.set(title=title, xlabel="nodes", ylabel="speedup", ylim=(0, None))
        panel.legend()
    return fig


def report_program(run: Run, as_json: bool) -> None:
    """Print the speed-up that a program's member measured, and how to find that of other swarms."""
    measured = run.result.get("speed_up")
    if measured:
        print(f"{run.name}: the swarm was {measured:.1f} times as fast as its fastest member alone")
    else:
        print(f"{run.name}: this run recorded no speed-up")
    print("for other numbers of members, run: gossip plan -- COMMAND")
    if as_json:
        print(strict_json({"run": str(run.folder), "speed_up": measured}))


def main() -> None:
    parser = ArgumentParser(
        __doc__,
        spec=Argument(None, "an experiment file, or a run's folder [synthetic digits]", nargs="?", type=Path),
        nodes=[1, 2, 4, 8],
        preset=Option("lan", "simulated network conditions and node speeds", choices=PRESETS),
        step=Option(None, 'duration of a step on the median node, such as "10ms"', metavar="TIME"),
        samples=Option(None, "samples that one node trains on, instead of the experiment's", type=int),
        seed=1,
        seeds=Option(None, "average over these seeds, instead of --seed", type=int, nargs="+"),
        same_data=Option(False, "skip the runs in which the data grows with the nodes"),
        compare=Option([], "other methods to run on the same data", metavar="METHOD"),
        keep=Option(None, "cache of finished runs; delete it when the code changes", type=Path, metavar="FILE"),
        out=PLOT_OPTION,
        json=False,
    )
    options = parser.parse_args()
    if min(options.nodes) < 1 or (options.samples is not None and options.samples < 1):
        parser.error("--nodes and --samples: expected whole numbers from 1")
    for method in options.compare:
        check_method(method)
    if options.spec and options.spec.is_dir():
        folder = Record.open(options.spec).folders[0]
        if folder.description().is_program:
            if options.out:
                parser.error(f"--out: {options.spec} is the run of a program, which has one speed-up and no plot")
            report_program(read_run(options.spec), options.json)
            return
        options.spec = folder.path / "spec.toml"
    default_step_s = None if options.spec else DIGITS_STEP_S
    step_s = parse_duration(options.step) if options.step else default_step_s
    runs = RunSearch(
        options.spec or DIGITS,
        PRESETS[options.preset],
        step_s=step_s,
        samples=options.samples,
        seeds=options.seeds or [options.seed],
        cache_file=options.keep,
    )
    scaling = measure_scaling(runs, sorted({1, *options.nodes}), options.compare, options.same_data)
    tables = {"same data": scaling.same_data, **scaling.compared, "data grows with the nodes": scaling.more_data}
    for title, points in tables.items():
        if points:
            print(f"{title}\n{text_table(COLUMNS, rows(points))}\n")
    print(verdict(scaling))
    if options.out:
        save_figure(figure(scaling), options.out)
    if options.json:
        print(strict_json(asdict(scaling)))


if __name__ == "__main__":
    run_script(main)
