"""Compares the final accuracy of a node that is killed repeatedly with that of an undisturbed ("calm") one.

    PYTHONPATH=analysis python tests/system/kill_often.py --kills 200
    PYTHONPATH=analysis python tests/system/kill_often.py --kills 30 --others 2

The node gets SIGKILL at a random moment while it starts, trains or saves, and is restarted at once from its run
folder. With --others it is part of a swarm, which it must find again (`kill_in_swarm.py`). The script prints one JSON
object, and fails if a checkpoint does not load or more than one checkpoint interval of training is lost.
"""

import argparse
import contextlib
import json
import random
import tempfile
from pathlib import Path
from typing import Any

from kill_in_swarm import kill_in_swarm
from lives import CHECKPOINT_INTERVAL_S, SLACK_S, Incarnation, LostWorkLog, check_restarts, wait_for_random_moment
from node_inputs import spec_text

from harness.live.processes import EventTail, GossipProcess, scaled_timeout


def write_spec(folder: Path, samples: int) -> Path:
    path = folder / "killed.toml"
    text = spec_text(
        data_shards=1,
        train_samples=samples,
        node_checkpoint_every_s=CHECKPOINT_INTERVAL_S,
        node_listen="tcp://127.0.0.1:0",
    )
    path.write_text(text, encoding="utf-8")
    return path


def kill_often(folder: Path, kills: int, seed: int, samples: int) -> dict[str, Any]:
    """Run the victim and the undisturbed node side by side in `folder`, and return a report."""
    rng = random.Random(seed)
    spec = write_spec(folder, samples)
    control = GossipProcess("node", spec, "--run-dir", folder / "calm", "--json", cwd=folder, name="calm")
    with contextlib.closing(control):
        command = ("node", spec, "--run-dir", folder / "victim")
        tail = EventTail(folder / "victim")
        losses = LostWorkLog()
        while len(losses) < kills:
            incarnation = Incarnation.start(tail, *command, cwd=folder, name="victim")
            wait_for_random_moment(rng, incarnation)
            loss = incarnation.kill()
            if loss is None:
                break
            losses.add(loss)
        else:
            incarnation = Incarnation.start(tail, *command, cwd=folder, name="victim")
            incarnation.process.wait(600.0)
        tail.read()
        check_restarts(tail.events)
        control.wait(600.0)
        results = [incarnation.process.result(), control.result()]
    return {
        "kills": len(losses),
        "restored": sum(event["event"] == "restored" for event in tail.events),
        **losses.report(),
        "accuracy_killed": results[0]["accuracy"],
        "accuracy_calm": results[1]["accuracy"],
        "steps_killed": results[0]["steps"],
        "steps_calm": results[1]["steps"],
        "incarnation": [event["incarnation"] for event in tail.events if event["event"] == "started"][-1],
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--kills", type=int, default=200)
    parser.add_argument("--others", type=int, default=0, help="number of undisturbed nodes in the victim's swarm")
    parser.add_argument("--joins", action="store_true", help="with --others: the victim is not the first node")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--samples", type=int, default=0, help="length of the run; 0 for enough to outlast the kills")
    parser.add_argument("--keep", type=Path, metavar="FOLDER", help="leave the runs in this new folder")
    args = parser.parse_args()
    with contextlib.ExitStack() as stack:
        folder = args.keep or Path(stack.enter_context(tempfile.TemporaryDirectory()))
        folder.mkdir(exist_ok=not args.keep)
        if args.others:
            report = kill_in_swarm(
                folder, args.kills, args.seed, args.others, founds=not args.joins, samples=args.samples
            )
        else:
            report = kill_often(folder, args.kills, args.seed, args.samples or 450_000 * args.kills)
    print(json.dumps(report))
    assert report["longest_lost_s"] < scaled_timeout(CHECKPOINT_INTERVAL_S + SLACK_S), (
        "the lost training time exceeds one checkpoint interval plus the time for a save"
    )


if __name__ == "__main__":
    main()
