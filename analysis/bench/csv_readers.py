"""Compares the fast CSV reader (quick_table.py) with pyarrow and the general reader. Needs pyarrow and Linux.

The readers take turns, each in a new process, to open the same table of 30 numeric columns and a label. The script
reports the medians of the CPU time to load the table and of the peak memory. The time includes the imports that only
this reader needs. A process that trains starts Numba anyway, so that time is left out unless --cold is given.
"""

import io
import json
import subprocess
import time
from pathlib import Path

import _paths  # noqa: F401
import numpy as np

from gossip.data.sources import opening
from gossip.data.sources.table import Table
from harness.cli import ArgumentParser, report, run_script
from harness.grid import temporary_folder
from harness.live.lab import function_command
from harness.usage import peak_mb


def with_pyarrow(data: bytes, schema: None) -> Table:
    from pyarrow import csv

    table = csv.read_csv(io.BytesIO(data))
    parts = [[np.from_dlpack(part) for part in column.chunks] for column in table.columns]  # to_numpy imports pandas
    return Table(table.column_names, [np.concatenate(arrays, dtype=np.float64) for arrays in parts])


# Replacements for `opening.read_columns`. Returning None makes gossip fall back to the general reader.
READERS = {"quick_table": opening.read_columns, "pyarrow.csv": with_pyarrow, "text_table": lambda data, schema: None}


def measure_reader(reader: str, path: str, is_cold: bool) -> tuple[float, float]:
    """Open the table with one reader, and return the CPU seconds and the peak memory in MB."""
    if not is_cold:
        from gossip.kernels.denormals import flush_denormals

        flush_denormals()  # any kernel starts Numba
    opening.read_columns = READERS[reader]
    opening.FAST_READER_BYTES_MIN = 0
    start_time = time.process_time()
    opening.open_source(Path(path))
    return time.process_time() - start_time, peak_mb()


def main() -> None:
    args = ArgumentParser(__doc__, rows=100_000, rounds=5, cold=False, json=False).parse_args()
    values = np.random.default_rng(1).normal(size=(args.rows, 31))
    values[:, -1] = values[:, 0] > 0
    with temporary_folder() as folder:
        path = str(folder / "table.csv")
        names = "".join(f"x{n}," for n in range(30)) + "label"
        np.savetxt(path, values, "%.5f," * 30 + "%d", header=names, comments="")
        commands = [function_command(measure_reader, reader, path, args.cold) for reader in READERS]
        turns = [[json.loads(subprocess.check_output(command)) for command in commands] for _ in range(1 + args.rounds)]
    medians = zip(READERS, np.median(turns[1:], 0), strict=True)  # the first turn may compile the kernel
    report(({"reader": reader, "cpu_s": cpu_s, "memory_mb": mb} for reader, (cpu_s, mb) in medians), args.json)


if __name__ == "__main__":
    run_script(main)
