"""A mutation fuzzer that runs parsers in a subprocess with limits on memory and CPU time.

Each mutated input depends only on the parser's name, a seed and a case number. A failure prints a command that replays
it from these three values.
"""

import contextlib
import os
import random
import signal
import subprocess
import sys
import tempfile
import traceback
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple, NoReturn

if sys.platform != "win32":
    import resource

SAMPLE_BYTES_MAX = 120_000  # maximum size of a mutated sample
# The most CPU time that parsing one input may take. It detects hangs and superlinear work. The slowest ordinary case
# reads a table five times, in up to 4 s on a slow, busy machine.
CPU_LIMIT_S = 10.0
MEMORY_LIMIT_BYTES = 160 << 20  # the most memory that parsing one input may take
ERROR_CHARS = 2_000  # a longer error message counts as a failure
# Extra threads would count against the memory limit.
SINGLE_THREAD_ENV = {
    "OPENBLAS_NUM_THREADS": "1",
    "NUMBA_NUM_THREADS": "1",
    "MALLOC_ARENA_MAX": "1",
}

# Opening and closing delimiters that create deep nesting in JSON, TOML, pickle and msgpack.
DELIMITERS = (
    (b"[", b"]"), (b'{"a":', b"}"), (b"{a=", b"}"), (b"(", b")"), (b'"', b'"'), (b"a.", b""), (b"]", b"a"),
    (b"(", b"t"), (b"(", b"l"), (b"}K\x01", b"s"), (b"", b"\x85"), (b"\x91", b""),
)  # fmt: skip
# Tokens to insert: separators, unusual characters, invalid encodings and out-of-range numbers.
SPECIAL_TOKENS = (
    b"9", b"-", b"-1", b"1e999", b"nan", b"0.", b" ", b"\t", b"\n", b"\r\n", b",", b";", b"=", b"/", b".", b"..",
    b"#", b"\\", b'"', b"'", b"\0", b"\x7f", b"\xff", b"\x80", b"\xff\xff\xff\xff",
    b"\xed\xa0\x80", b"\\ud800", b"q\x01h\x01",
    "é".encode(), "“".encode(), "\u200b".encode(), "٣".encode(), "²".encode(), "\u2028".encode(),
)  # fmt: skip


class Parser(NamedTuple):
    """A fuzzing target. `samples` returns valid inputs for `read`, and `error` is the only exception it may raise."""

    samples: Callable[[], Sequence[bytes]]
    read: Callable[[bytes], object]
    error: type[Exception]
    memory: int = MEMORY_LIMIT_BYTES


class _TooSlowError(BaseException):
    """Raised on a timeout. It is not an Exception, so that parsers cannot catch it by accident."""


# -- Mutation ------------------------------------------------------------------------------------------------------


def mutate(samples: Sequence[bytes], rng: random.Random) -> bytes:
    """Return a sample with parts deleted, repeated, nested or swapped, or with a special token inserted."""
    data = rng.choice(samples)
    for _ in range(rng.choice((1, 1, 2, 3))):
        first, second, third, last = _random_offsets(data, rng)
        before, span_a, middle, span_b, after = (
            data[:first], data[first:second], data[second:third], data[third:last], data[last:]
        )  # fmt: skip
        times = int(SAMPLE_BYTES_MAX ** rng.random())
        match rng.choice(("cut", "repeat", "nest", "wrap", "swap", "mix", "token", "token")):
            case "cut":
                data = before + middle + span_b + after if rng.random() < 0.5 else before
            case "repeat":
                data = before + _repeat(span_a, times) + middle + span_b + after
            case "nest":
                data = before + _repeat(span_a, times) + middle + _repeat(span_b, times) + after
            case "wrap":
                opening, closing = rng.choice(DELIMITERS)
                data = before + _repeat(opening, times) + span_a + _repeat(closing, times) + middle + span_b + after
            case "swap":
                data = before + span_b + middle + span_a + after
            case "mix":
                data = before + rng.choice(samples)[first:last] + after
            case _:
                data = before + _repeat(rng.choice(SPECIAL_TOKENS), rng.choice((1, 1, times))) + middle + span_b + after
    return data[:SAMPLE_BYTES_MAX]


def _repeat(part: bytes, times: int) -> bytes:
    """Repeat `part`, stopping shortly after `SAMPLE_BYTES_MAX`."""
    return part * min(times, 1 + SAMPLE_BYTES_MAX // max(1, len(part)))


def _random_offsets(data: bytes, rng: random.Random) -> list[int]:
    """Draw four sorted offsets into `data`. Half of the time they are moved to word boundaries."""
    start = rng.randint(0, len(data))
    max_distance = rng.choice((2, 8, 40, len(data)))
    offsets = sorted(min(len(data), start + rng.randint(0, max_distance)) for _ in range(4))
    return [_word_boundary(data, position) for position in offsets] if rng.random() < 0.5 else offsets


def _word_boundary(data: bytes, position: int) -> int:
    while 0 < position < len(data) and data[position - 1 : position + 1].isalnum():
        position += 1
    return position


# -- Running the cases ---------------------------------------------------------------------------------------------


def failures(table: Path, names: Sequence[str], seed: int, count: int) -> list[str]:
    """Run `count` cases of each parser, and return the failures with replay commands.

    `table` is the path of a script that passes its parsers to `main`.
    """
    problems: list[str] = []
    first_case = 0
    while first_case < len(names) * count:
        with tempfile.TemporaryDirectory() as folder:
            process = subprocess.run(
                [sys.executable, str(table), "batch", str(seed), str(first_case), str(count), *names],
                cwd=folder, env=os.environ | SINGLE_THREAD_ENV, capture_output=True, text=True, check=False,
            )  # fmt: skip
        lines = process.stdout.splitlines()
        problems += [line for line in lines if not line.isdecimal()]
        last_started_case = max((int(line) for line in lines if line.isdecimal()), default=-1)
        if process.returncode == 0:
            break
        if last_started_case < 0:
            return [*problems, process.stderr]
        problems.append(
            f"ended the process ({process.returncode}): {_replay_command(table, names, seed, last_started_case)}"
        )
        first_case = last_started_case + 1
    return problems


def _replay_command(table: Path, names: Sequence[str], seed: int, index: int) -> str:
    number, position = divmod(index, len(names))
    return f"{Path(sys.executable).name} {table} replay {seed} {number} {names[position]!r}"


def main(parsers: Mapping[str, Parser]) -> None:
    """Run the command line: `batch SEED BEGIN COUNT NAME...`, or `replay SEED NUMBER NAME`."""
    signal.signal(signal.SIGVTALRM, _raise_too_slow)
    task, seed, number, *names = sys.argv[1:]
    if task == "replay":
        with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
            _replay_case(parsers[names[0]], f"{names[0]} {seed} {number}")
        return
    count, *names = names
    samples = {name: parsers[name].samples() for name in names}
    for name in names:
        for sample in samples[name]:
            parsers[name].read(sample)  # run valid samples without limits, because they trigger the imports
    for index in range(int(number), int(count) * len(names)):
        os.write(1, f"{index}\n".encode())
        case_number, position = divmod(index, len(names))
        name = names[position]
        data = mutate(samples[name], random.Random(f"{name} {seed} {case_number}"))
        if problem := _check_parser(parsers[name], data):
            line = f"{problem.splitlines()[-1][:300]}: {_replay_command(Path(sys.argv[0]), names, int(seed), index)}"
            os.write(1, f"{line}\n".encode(errors="replace"))


def _replay_case(parser: Parser, case: str) -> None:
    samples = parser.samples()
    for sample in samples:
        parser.read(sample)
    data = mutate(samples, random.Random(case))
    print(f"{len(data):,} bytes: {data[:400]!r}{' ...' if len(data) > 400 else ''}", flush=True)
    print(_check_parser(parser, data) or "the parser handled this input correctly")


def _check_parser(parser: Parser, data: bytes) -> str:
    """Run a parser, and describe its misbehaviour. Return "" if it succeeds or raises its documented error."""
    _set_resource_limits(parser.memory)
    signal.setitimer(signal.ITIMER_VIRTUAL, CPU_LIMIT_S)
    try:
        parser.read(data)
    except parser.error as error:
        text = str(error)
        if len(text) > ERROR_CHARS or len(text.splitlines()) != 1:
            return f"an error of {len(text):,} characters and {len(text.splitlines())} lines: {text[:100]!r}"
    except Exception, _TooSlowError:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        resource.setrlimit(resource.RLIMIT_AS, (resource.RLIM_INFINITY, resource.RLIM_INFINITY))
        return traceback.format_exc(limit=-12)
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
    return ""


def _set_resource_limits(memory: int) -> None:
    """Limit further memory and CPU time. The CPU limit kills native code, which the timer signal cannot stop."""
    pages = int(Path("/proc/self/statm").read_text(encoding="ascii").split()[0])
    resource.setrlimit(resource.RLIMIT_AS, (pages * resource.getpagesize() + memory, resource.RLIM_INFINITY))
    used = resource.getrusage(resource.RUSAGE_SELF)
    seconds = int(used.ru_utime + used.ru_stime + 5 * CPU_LIMIT_S) + 1
    resource.setrlimit(resource.RLIMIT_CPU, (seconds, resource.RLIM_INFINITY))


def _raise_too_slow(number: int, frame: object) -> NoReturn:
    raise _TooSlowError(f"more than {CPU_LIMIT_S:g} s")
