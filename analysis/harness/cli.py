"""Helpers that all scripts share: option parsing, error reporting, a process pool, and printing of results."""

import argparse
import os
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import BrokenExecutor, ProcessPoolExecutor
from multiprocessing import get_context
from typing import Any

from gossip.errors import GossipError
from gossip.platforms.limits import available_cores
from gossip.ui import streams
from gossip.util.strict_json import strict_json

DEFAULT_HELP = {"json": "print the results as JSON", "data_dir": "the folder with the data set's files"}


class Option:
    """Describes a command-line option that needs more than a default value.

    Args:
        default: The default value, which also determines the option's type.
        text: The help text.
        **kwargs: Further keyword arguments of `add_argument`, such as `choices` or `type`.
    """

    prefix = "--"

    def __init__(self, default: Any = None, text: str = "", **kwargs: Any) -> None:
        self.default = default
        self.text = text
        self.kwargs = kwargs


class Argument(Option):
    """A positional argument."""

    prefix = ""


def subset_option(choices: Iterable[Any], text: str = "") -> Option:
    """Return an option that accepts any subset of `choices`, and defaults to all of them."""
    return Option(list(choices), text, choices=list(choices))


class ArgumentParser(argparse.ArgumentParser):
    """An argument parser that turns each keyword argument into an option, with the type of its default value.

    `step_s=0.02` is `--step-s FLOAT`, `seeds=[1, 2]` is `--seeds INT ...`, and `json=False` is a flag.
    """

    def __init__(self, description: str | None, /, **options: Any) -> None:
        super().__init__(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
        for name, declared in options.items():
            option = declared if isinstance(declared, Option) else Option(declared)
            is_list = isinstance(option.default, list | tuple)
            values = [value for value in (option.default if is_list else [option.default]) if value is not None]
            keywords = {"default": option.default, "help": option.text or DEFAULT_HELP.get(name, "")}
            if option.default is False:
                keywords["action"] = "store_true"
            elif values:
                keywords["type"] = type(values[0])
                keywords["help"] += f" [{' '.join(map(str, values)).replace('%', '%%')}]"
            if is_list:
                keywords["nargs"] = "+"
            flag = option.prefix + name.replace("_", "-") if option.prefix else name
            self.add_argument(flag, **keywords | option.kwargs)


def run_script(command: Callable[[], object]) -> None:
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


def process_pool(workers: int = 0) -> ProcessPoolExecutor:
    """Return a pool of `workers` processes, or of one process per core if `workers` is 0.

    The Numba kernels are compiled first, so that the workers do not each compile them.
    """
    from gossip.builtin.training.warmup import warm_up

    warm_up()
    return ProcessPoolExecutor(workers or available_cores(), get_context("spawn"), warm_up)


def log_progress(*values: object) -> None:
    """Print a progress message to standard error."""
    print(*values, file=sys.stderr, flush=True)


def format_row(row: Mapping[str, Any]) -> str:
    """Format a row's names and values as one line, with four significant digits."""
    return ", ".join(f"{name} {float(f'{v:.4g}') if isinstance(v, float) else v}" for name, v in row.items())


def print_rows(rows: Iterable[Mapping[str, Any]], as_json: bool) -> list[Mapping[str, Any]]:
    """Print each row as soon as it is computed, and return all rows.

    With `as_json`, the rows go to standard error, which leaves standard output free for the caller's JSON.
    """
    printed_rows = []
    for row in rows:
        printed_rows.append(row)
        print(format_row(row), file=sys.stderr if as_json else sys.stdout, flush=True)
    return printed_rows


def report(
    rows: Iterable[Mapping[str, Any]], as_json: bool = False, key: str | None = "rows", **extra_fields: Any
) -> None:
    """Print each row as soon as it is computed, and optionally all rows as JSON at the end.

    Args:
        rows: The results.
        as_json: Whether to print JSON to standard output. The text rows then go to standard error.
        key: The JSON key of the list of rows. With None, the bare list is printed.
        **extra_fields: Further entries of the JSON object.
    """
    printed_rows = print_rows(rows, as_json)
    if as_json:
        print(strict_json({key: printed_rows, **extra_fields} if key else printed_rows))


def print_result(result: Mapping[str, Any], as_json: bool, rows: Iterable[Mapping[str, Any]] = ()) -> None:
    """Print a result as JSON or as text. The text lists `rows` if there are any, and otherwise `result` itself."""
    print(strict_json(result) if as_json else "\n".join(map(format_row, rows or [result])))


def text_table(columns: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    """Format a plain-text table. The first column is left-aligned, and the others are right-aligned."""
    lines = [list(columns), *([str(cell) for cell in row] for row in rows)]
    widths = [max(map(len, cells)) for cells in zip(*lines, strict=True)]
    lines.insert(1, ["-" * width for width in widths])
    return "\n".join(
        "  ".join([line[0].ljust(widths[0]), *map(str.rjust, line[1:], widths[1:], strict=False)]).rstrip()
        for line in lines
    )


def markdown_table(columns: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Format a Markdown table."""
    return "\n".join(f"| {' | '.join(line)} |" for line in [columns, ["---"] * len(columns), *rows])
