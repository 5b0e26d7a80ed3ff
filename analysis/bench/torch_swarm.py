"""Four machines teach a small transformer to continue a text: gossip against local SGD and DiLoCo, over slow links.

    python analysis/bench/torch_swarm.py [--json] [--text GOSSIP_DATA/text/tinyshakespeare.txt] [--lines 10mbit 100mbit]
        [--methods gossip local-64 diloco-100 diloco4-100] [--rates 0.002] [--split mixed parts] [--steps 500]
        [--target 2.3] [--kill] [--until-target]

Each machine is a network namespace whose link has that rate each way, and a worker there has one thread. The model has
about a million parameters and trains with AdamW; its moments stay on the machine with every method.

    gossip       gossip.torch.join, as a person uses it; gossip-0.2 with a cap of 0.2 mbit/s on what it sends
    local-H      all parameters are averaged every H steps (local SGD), over gloo
    diloco-H     the same, with Nesterov momentum on the averaged change (Douillard et al. 2023, arXiv:2311.08105)
    diloco4-H    and with 4 bits per value on the link
    sparse-H     SparseLoCo: the largest 3 % of what has changed, with error feedback (sparse_loco.py)

A method may name a learning rate of its own, in place of --rates: sparse-15@0.008.

With "mixed" every worker draws pieces of the whole text, with "parts" of its own quarter. *seconds* are those from the
first step until the own model of every worker has a loss of --target on held-out text, *MB* what a machine has sent by
then, packet headers included. With --kill the last worker is killed after a third of its steps. With
--until-target a run ends as soon as both figures are known.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from netlab import Machines, machines

WORKERS = 4
POLL_S = 0.2
START_S, PATIENCE_S = 90.0, 900.0


def play(method: str, rate: float, split: str, line: str, given: argparse.Namespace) -> dict[str, Any]:
    """One run of a method."""
    with tempfile.TemporaryDirectory() as text, machines(WORKERS) as found:
        found.slow_down(line, "20kb")
        folder, records = Path(text), []
        processes = [_start(found, number, method, rate, split, given, folder) for number in range(WORKERS)]
        deadline = time.monotonic() + PATIENCE_S
        while any(process.poll() is None for process in processes) and time.monotonic() < deadline:
            records.append((time.time(), statistics.fmean(found.bytes_sent())))
            if given.kill and processes[-1].poll() is None and _steps(folder, WORKERS - 1) > given.steps / 3:
                processes[-1].kill()
            if given.until_target and _found(folder, records, given)["seconds"] is not None:
                break
            time.sleep(POLL_S)
        for process in processes:
            process.kill()
        return {"method": method, "rate": rate, "split": split, "line": line} | _found(folder, records, given)


def _start(
    found: Machines, number: int, method: str, rate: float, split: str, given: argparse.Namespace, folder: Path
) -> subprocess.Popen[bytes]:
    machine = found[number]
    words = [
        sys.executable,
        str(Path(__file__).with_name("torch_swarm_worker.py")),
        method,
        str(rate),
        split,
        str(number),
    ]
    words += [str(WORKERS), str(given.text), str(given.steps), str(folder), machine.ip]
    own = {
        "MASTER_ADDR": found[0].ip, "MASTER_PORT": "29500", "GLOO_SOCKET_IFNAME": machine.name, "OMP_NUM_THREADS": "1",
        "RES_OPTIONS": "timeout:1 attempts:1",
    }  # fmt: skip
    with (folder / f"{number}.err").open("wb") as errors:
        return subprocess.Popen([*machine.prefix, *words], env=os.environ | own, stdout=errors, stderr=errors)


def _records(folder: Path, number: int) -> list[dict[str, float]]:
    path = folder / f"{number}.jsonl"
    lines = path.read_text().splitlines() if path.exists() else []
    return [json.loads(line) for line in lines if line.endswith("}")]


def _steps(folder: Path, number: int) -> float:
    return max((record["step"] for record in _records(folder, number)), default=0)


def _found(folder: Path, sent: Sequence[tuple[float, float]], given: argparse.Namespace) -> dict[str, Any]:
    workers = [_records(folder, number) for number in range(WORKERS - bool(given.kill))]
    if not all(workers):
        errors = "\n".join(path.read_text()[-600:] for path in sorted(folder.glob("*.err")))
        return {"seconds": None, "mb": None, "loss": None, "errors": errors}
    began = min(record["t"] for records in workers for record in records)
    base = next((total for t, total in sent if t >= began - POLL_S), sent[-1][1])
    reached = [next((record["t"] for record in records if record["loss"] <= given.target), None) for records in workers]
    result: dict[str, Any] = {
        "loss": round(max(records[-1]["loss"] for records in workers), 3),
        "seconds": None,
        "mb": None,
    }
    result["mb_whole"] = round((sent[-1][1] - base) / 1e6, 2)
    if None not in reached:
        end = max(t for t in reached if t is not None)
        result["seconds"] = round(end - began, 1)
        firsts = [
            next(record for record in records if record["t"] >= t) for records, t in zip(workers, reached, strict=True)
        ]
        result["steps"] = max(record["step"] for record in firsts)
        result["mb"] = round((next((total for t, total in sent if t >= end), sent[-1][1]) - base) / 1e6, 2)
    return result


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--json", action="store_true")
    default = Path(os.environ.get("GOSSIP_DATA", "."), "text", "tinyshakespeare.txt")
    parser.add_argument("--text", type=Path, default=default)
    parser.add_argument("--lines", nargs="+", default=["10mbit", "100mbit"])
    parser.add_argument("--methods", nargs="+", default=["gossip", "local-64", "diloco-100", "diloco4-100"])
    parser.add_argument("--split", nargs="+", choices=["mixed", "parts"], default=["mixed", "parts"])
    parser.add_argument("--rates", type=float, nargs="+", default=[0.002])
    parser.add_argument("--steps", type=int, default=500, help="of each worker")
    parser.add_argument("--target", type=float, default=2.3)
    parser.add_argument("--kill", action="store_true")
    parser.add_argument("--until-target", action="store_true")
    given = parser.parse_args()
    named = [method.partition("@") for method in given.methods]
    runs = [(method, rate) for method, _, own in named for rate in ([float(own)] if own else given.rates)]
    rows = []
    for line in given.lines:
        for split in given.split:
            for method, rate in runs:
                rows.append(play(method, rate, split, line, given))
                if not given.json:
                    print("  ".join(f"{name} {value}" for name, value in rows[-1].items()), flush=True)
    if given.json:
        print(json.dumps(rows))


if __name__ == "__main__":
    main()
