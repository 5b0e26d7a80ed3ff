"""How fast did these runs learn: per sample, per second, per byte?

A run is a folder that `gossip train`, `simulate` or `node` left. Solid lines are the mean of its living nodes, dashed
lines the worst node, both on a thousand held-out samples. The dot at the end is the accuracy on all held-out samples.
The table says how many samples, seconds and MB it took until the worst node first reached an accuracy.
Samples and MB are those of all nodes together.
"""

from collections.abc import Sequence
from pathlib import Path

from gossip.observe import strict_json
from harness.cli import ArgumentParser, main_of, table
from harness.finished_runs import RUNS, Moment, Run, read_runs
from harness.plots import OUT, save, sheet

LEVELS = (0.5, 0.8, 0.9, 0.95, 0.97, 0.98, 0.99)
AXES = (("million samples", "samples", 1e6), ("seconds", "seconds", 1), ("MB sent", "bytes_sent", 1e6))


def reached(moments: Sequence[Moment], accuracy: float) -> Moment | None:
    """The first moment at which the worst node reached `accuracy`; None for never."""
    return next((moment for moment in moments if moment.accuracy_min >= accuracy), None)


def milestones(runs: Sequence[Run]) -> str:
    """The table, with the levels that a run reached."""
    rows = [
        (f"{run.name}: {level:.0%}", f"{moment.samples:,}", f"{moment.seconds:.1f}", f"{moment.bytes_sent / 1e6:.1f}")
        for level in LEVELS
        for run in runs
        if (moment := reached(run.moments, level))
    ]
    best = max((moment.accuracy_min for run in runs for moment in run.moments), default=0.0)
    missed = f"no worst node reached {LEVELS[0]:.0%}; the best of them reached {best:.1%}"
    return table(("worst node at", "samples", "seconds", "MB sent"), rows) if rows else missed


def draw(runs: Sequence[Run], path: Path) -> None:
    picture, panels = sheet(3, width=11)
    for panel, (label, name, unit) in zip(panels, AXES, strict=True):
        for number, run in enumerate(runs):
            moments = run.moments
            x = [getattr(moment, name) / unit for moment in moments]
            mean, worst = ([100 * getattr(moment, f"accuracy_{of}") for moment in moments] for of in ("mean", "min"))
            panel.plot(x[:-1], worst[:-1], color=f"C{number}", linewidth=0.9, linestyle="--", alpha=0.7)
            panel.plot(x, mean, color=f"C{number}", linewidth=1.7, label=run.name, marker="o", markevery=[-1])
        panel.set(xlabel=label, xlim=(0, None), ylim=(0, 101))
    panels[0].set_ylabel("test accuracy, %")
    panels[0].legend(loc="lower right")
    save(picture, path)


def main() -> None:
    options = ArgumentParser(__doc__, runs=RUNS, out=OUT, json=False).parse_args()
    runs = read_runs(options.runs)
    print(milestones(runs))
    if options.out:
        draw(runs, options.out)
    if options.json:
        told = [{"run": str(run.folder), "moments": [moment._asdict() for moment in run.moments]} for run in runs]
        print(strict_json({"runs": told}))


if __name__ == "__main__":
    main_of(main)
