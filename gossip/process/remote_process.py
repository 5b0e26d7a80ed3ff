"""Runs a command on another machine, and sees to its end there.

SIGTERM often reaches the first process of a command only: an ssh has nobody to tell, and Slurm leaves out what that
process has started. So a shell there stands above the command, and gives it a process group of its own. When the shell
is asked to end, it sends SIGTERM to the whole group, waits, and sends SIGKILL to what still runs. When the command
ends, so does what it has left running.

An ssh also tells the command nothing when it is ended, and nobody there learns that a connection is dead. So it is
called by this file: python remote_process.py WORD ... That says every few seconds that it is alive, and `end` when it
gets SIGTERM. After that message, or without heartbeats, the shell ends the command, and ssh returns once that is done.
"""

from __future__ import annotations

import contextlib
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Sequence
from typing import IO

GRACE_S = 15  # in which a command that is asked to end may save something
SILENCE_S = 30  # without a heartbeat, after which a connection is taken for dead
ALIVE = "alive"  # the heartbeat
ALIVE_EVERY_S = 5.0
# After which nothing runs there, whatever has become of the connection: the silence that the shell waits for, and the
# time that the command has to save something.
GONE_S = 50.0
LOST = 255  # ssh's exit status for its own errors
CONNECTED_S = 15.0  # an ssh that has failed earlier never got there

# Its words: ALIVE where it must hear that on its standard input again and again, or ""; the folder, or ""; the command.
# One line without single quotes, since every login shell takes that as one word. A plain sh may have no `read -t`, or
# there may be no setsid; one of two ways always works.
_RUN = (
    'word=$1; [ -z "$2" ] || cd "$2" || exit; shift 2; export PYTHONUNBUFFERED=1; exec 3<&0 </dev/null; '
    'trap "asked=1" TERM; '
    'if command -v setsid >/dev/null; then setsid "$@" 3<&- & else set -m; "$@" 3<&- & set +m; fi; job=$!; '
    "exec >/dev/null 2>&1; "
    'if [ "$word" ]; then '
    f'limit=; if echo | (read -t 1 said); then limit="-t {SILENCE_S}"; fi; '
    '(while read $limit said <&3 && [ "$said" = "$word" ]; do :; done; '
    # Again, since the shell may have been about to wait.
    "while kill -s TERM $$; do sleep 1; done) & listens=$!; fi; "
    'status=143; [ "$asked" ] || { wait $job; status=$?; }; '
    'if [ "$asked" ]; then trap "" TERM; kill -s TERM -- "-$job"; '
    f'left={GRACE_S}; while kill -s 0 -- "-$job" && [ $left -gt 0 ]; do sleep 1; left=$((left - 1)); done; fi; '
    'kill -s KILL -- "-$job"; [ -z "$listens" ] || kill $listens; exit $status'
)
# bash, where it is: Debian's sh cannot read with a time limit.
_CHOOSE = 'command -v bash >/dev/null && exec bash -c "$@"; exec sh -c "$@"'


def words_above(command: Sequence[str]) -> list[str]:
    """A command that runs this one, in the folder where it is started."""
    return ["sh", "-c", _CHOOSE, "sh", _RUN, "gossip", "", "", *command]


def line_above(folder: str, command: str) -> str:
    """The same for a host's login shell; it ends where nobody says ALIVE any more. Both are quoted already.

    folder: "" for the home folder.
    """
    return f"exec sh -c '{_CHOOSE}' sh '{_RUN}' gossip {ALIVE} {folder or chr(39) * 2} {command}"


# -- On this machine, around ssh ------------------------------------------------------------------------


def words_around(ssh: Sequence[str]) -> list[str]:
    """A command that calls ssh, which runs `line_above` there."""
    return [sys.executable, "-I", "-S", __file__, *ssh]


def main(words: Sequence[str]) -> int:
    """Run ssh to its end. Returns its exit status."""
    is_asked = threading.Event()
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # ssh inherits this: it stays, and tells how the command ends
    process = subprocess.Popen(words, stdin=subprocess.PIPE)
    signal.signal(signal.SIGTERM, lambda *_: is_asked.set())
    assert process.stdin is not None
    threading.Thread(target=_talk, args=(process.stdin, is_asked), daemon=True).start()
    began = time.perf_counter()
    status = process.wait()
    if status == LOST and time.perf_counter() > began + CONNECTED_S:
        time.sleep(GONE_S)  # whoever hears that the command has ended relies on it
    return status


def _talk(host: IO[bytes], is_asked: threading.Event) -> None:
    with contextlib.suppress(OSError):  # ssh has ended
        while not is_asked.wait(ALIVE_EVERY_S):
            host.write(f"{ALIVE}\n".encode())
            host.flush()
        host.write(b"end\n")
        host.flush()


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
