"""Entry point of `gossip` and `python -m gossip`: runs the command line, and prints a GossipError as one line."""

import atexit
import contextlib
import gc
import os
import re
import signal
import sys
from pathlib import Path

from gossip.platforms import shell
from gossip.platforms.command_line import hide_arguments
from gossip.ui import streams
from gossip.util.name_clash import refuse_foreign_files


def main() -> None:
    """Run the command line and exit.

    The exit status is 0 after success or a graceful stop with everything saved, 1 after an error that the user can fix,
    2 after wrong usage, and 3 if the run to resume has already finished. It is 130 (SIGINT) or 143 (SIGTERM) if a
    signal stopped the process immediately, because there was nothing to save or the signal came twice.
    """
    hide_arguments(_is_secret)
    streams.prepare()
    atexit.register(gc.freeze)  # otherwise Python spends 0.3 s garbage-collecting Numba's objects at exit
    if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        signal.signal(signal.SIGINT, signal.SIG_DFL)  # Ctrl-C ends the process immediately, even inside the compiler
    if os.getpid() == 1:  # a container's first process gets only those signals that it handles itself
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, lambda number, frame: os._exit(128 + number))
    # An unrelated package is also called `gossip`. Our __init__.py detects that package's files, but installing it may
    # have overwritten our __init__.py, so the check is repeated here.
    refuse_foreign_files(Path(__file__).parent)
    from gossip.errors import GossipError, InvariantError

    try:
        _run()
    except InvariantError:
        raise
    except GossipError as error:
        print(f"gossip: {streams.printable(str(error))}", file=sys.stderr)
        if "--json" in sys.argv[1:]:
            from gossip.util.strict_json import strict_json

            with contextlib.suppress(GossipError, BrokenPipeError):  # writing to this output may be what failed
                print(strict_json({"error": str(error)}))
        sys.exit(error.exit_status)
    except MemoryError:
        print(
            "gossip: out of memory; gossip plan SPEC estimates a node's memory, and gossip doctor reports free memory",
            file=sys.stderr,
        )
        sys.exit(1)
    except RuntimeError as error:
        if str(error) != "can't start new thread":  # Python has no specific exception class for this error
            raise
        print(
            "gossip: no thread can be started; raise the limit on processes (ulimit -u, or the container's)",
            file=sys.stderr,
        )
        sys.exit(1)


def _is_secret(previous: str, argument: str) -> bool:
    """Return whether an argument is a directory's password, or may hold a ticket, even one with line breaks."""
    if sys.argv[1] == "volunteer" and (previous == "--key" or argument.startswith("--key=")):
        return True
    return re.search("[A-Z2-7]{140}", re.sub(r"=20|[\s>]", "", argument.upper())) is not None


def _run() -> None:
    """Run the command line, and convert an unhandled OSError about a file into a GossipError."""
    from gossip.commands.cli import cli
    from gossip.errors import GossipError, cause

    try:
        sys.argv[1:] = shell.repair_powershell_arguments(sys.argv[1:])
        cli.main(prog_name="gossip")
    except OSError as error:
        if not error.filename:
            raise
        raise GossipError(f"{error.filename}: cannot be used ({cause(error)})") from error


if __name__ == "__main__":
    main()
