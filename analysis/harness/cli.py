"""What all scripts share: their command line, errors in one line, a pool of workers, and printed results."""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import BrokenExecutor, ProcessPoolExecutor
from multiprocessing import get_context
from typing import Any

from gossip.errors import GossipError
from gossip.observe import strict_json
from gossip.platforms.limits import available_cores
from gossip.ui import streams

HELP = {"json": "print the results as JSON", "data_dir": "the folder with the data set's files"}


class Option:
    """An option with more than a default. more: keywords of `add_argument`, such as `choices` or `type`."""

    prefix = "--"

    def __init__(self, default: Any = None, text: str = "", **more: Any) -> None:
        self.default, self.text, self.more = default, text, more


class Argument(Option):
    """A positional argument."""

    prefix = ""


def some_of(choices: Iterable[Any], text: str = "") -> Option:
    """An option that takes several of the choices, and by default all."""
    return Option(list(choices), text, choices=list(choices))


class ArgumentParser(argparse.ArgumentParser):
    """Makes an option of each keyword, whose default gives its type.

    `step_s=0.02` is `--step-s FLOAT`, `seeds=[1, 2]` is `--seeds INT ...`, and `json=False` is a flag.
    """

    def __init__(self, description: str | None, /, **options: Any) -> None:
        super().__init__(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
        for name, given in options.items():
            option = given if isinstance(given, Option) else Option(given)
            is_list = isinstance(option.default, list | tuple)
            values = [each for each in (option.default if is_list else [option.default]) if each is not None]
            keywords = {"default": option.default, "help": option.text or HELP.get(name, "")}
            if option.default is False:
                keywords["action"] = "store_true"
            elif values:
                keywords["type"] = type(values[0])
                keywords["help"] += f" [{' '.join(map(str, values)).replace('%', '%%')}]"
            if is_list:
                keywords["nargs"] = "+"
            flag = option.prefix + name.replace("_", "-") if option.prefix else name
            self.add_argument(flag, **keywords | option.more)


def main_of(command: Callable[[], object]) -> None:
    """Run a script's command. Errors that the user can correct end it with one line instead of a traceback."""
    streams.prepare()
    try:
        command()
        sys.stdout.flush()
    except BrokenPipeError:  # the reader of a pipe has closed it, as `head` does
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    except (GossipError, OSError) as error:
        sys.exit(str(error))
    except BrokenExecutor:
        sys.exit("a worker process was killed or crashed, perhaps for lack of memory; free some, and run this again")


def pool(workers: int = 0) -> ProcessPoolExecutor:
    """So many processes, or one for each core. Kernels are compiled first, since each process would do that itself."""
    from gossip.training.warmup import warm_up

    warm_up()
    return ProcessPoolExecutor(workers or available_cores(), get_context("spawn"), warm_up)


def progress(*words: object) -> None:
    print(*words, file=sys.stderr, flush=True)


def line_of(row: Mapping[str, Any]) -> str:
    """A row's names and values, with four significant digits."""
    return ", ".join(f"{name} {float(f'{v:.4g}') if isinstance(v, float) else v}" for name, v in row.items())


def print_rows(rows: Iterable[Mapping[str, Any]], as_json: bool) -> list[Mapping[str, Any]]:
    """Print each row as it comes, and return all. They go to standard error where JSON is to follow."""
    found = []
    for row in rows:
        found.append(row)
        print(line_of(row), file=sys.stderr if as_json else sys.stdout, flush=True)
    return found


def report(rows: Iterable[Mapping[str, Any]], as_json: bool = False, key: str | None = "rows", **more: Any) -> None:
    """Print each row as it comes, and with `as_json` then `{key: [...], **more}`; without a key, the plain list."""
    found = print_rows(rows, as_json)
    if as_json:
        print(strict_json({key: found, **more} if key else found))


def show(result: Mapping[str, Any], as_json: bool, rows: Iterable[Mapping[str, Any]] = ()) -> None:
    """Print a finished result as JSON, or as text: these rows of it, or else all of it in one line."""
    print(strict_json(result) if as_json else "\n".join(map(line_of, rows or [result])))


def table(columns: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    """Aligned text: the first column to the left, all others to the right."""
    lines = [list(columns), *([str(cell) for cell in row] for row in rows)]
    widths = [max(map(len, cells)) for cells in zip(*lines, strict=True)]
    lines.insert(1, ["-" * width for width in widths])
    return "\n".join(
        "  ".join([line[0].ljust(widths[0]), *map(str.rjust, line[1:], widths[1:])]).rstrip() for line in lines
    )


def markdown(columns: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    return "\n".join(f"| {' | '.join(line)} |" for line in [columns, ["---"] * len(columns), *rows])
