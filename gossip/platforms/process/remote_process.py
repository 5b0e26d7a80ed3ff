"""Runs a command on another machine, and makes sure that all its processes end there.

SIGTERM often misses part of a command: ssh does not forward it, and Slurm skips the command's children. So a supervisor
shell on the remote machine runs the command in its own process group. When asked to stop, the shell sends SIGTERM to
the whole group, waits, and sends SIGKILL. It also kills whatever a finished command has left running.

The remote side notices neither that ssh was killed nor that the connection is dead. So this file wraps ssh: `python
remote_process.py ARG ...`. The wrapper sends a heartbeat line every few seconds, and the line "end" when it gets
SIGTERM. After that line, or when heartbeats stop, the shell stops the command, and then ssh returns.
"""

import contextlib
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Sequence
from typing import IO

SIGTERM_GRACE_S = 15  # time that a command gets to save its work after SIGTERM
HEARTBEAT_TIMEOUT_S = 30  # the connection counts as dead after this long without a heartbeat
HEARTBEAT = "alive"  # the text of a heartbeat line
HEARTBEAT_EVERY_S = 5.0
# After a connection is lost, wait this long to be sure that the remote command has ended. It exceeds
# HEARTBEAT_TIMEOUT_S + SIGTERM_GRACE_S.
REMOTE_EXIT_WAIT_S = 50.0
SSH_ERROR_STATUS = 255  # ssh's exit status for its own errors
CONNECT_MAX_S = 15.0  # if ssh fails sooner than this, it never connected

# The supervisor script. Its arguments are the heartbeat to expect on standard input (HEARTBEAT, or "" for none), the
# working directory (or ""), and the command. It is one line without single quotes, so that every login shell accepts it
# as one argument. It has fallbacks for a shell without `read -t` and for a system without setsid.
_SUPERVISOR_SCRIPT = (
    'word=$1; [ -z "$2" ] || cd "$2" || exit; shift 2; export PYTHONUNBUFFERED=1; exec 3<&0 </dev/null; '
    'trap "stopping=1" TERM; '
    'if command -v setsid >/dev/null; then setsid "$@" 3<&- & else set -m; "$@" 3<&- & set +m; fi; job=$!; '
    "exec >/dev/null 2>&1; "
    'if [ "$word" ]; then '
    f'limit=; if echo | (read -t 1 line); then limit="-t {HEARTBEAT_TIMEOUT_S}"; fi; '
    '(while read $limit line <&3 && [ "$line" = "$word" ]; do :; done; '
    # Repeat the signal, since the shell may have missed it just before it began to wait.
    "while kill -s TERM $$; do sleep 1; done) & reader=$!; fi; "
    'status=143; [ "$stopping" ] || { wait $job; status=$?; }; '
    'if [ "$stopping" ]; then trap "" TERM; kill -s TERM -- "-$job"; '
    f'left={SIGTERM_GRACE_S}; while kill -s 0 -- "-$job" && [ $left -gt 0 ]; do sleep 1; left=$((left - 1)); done; fi; '
    'kill -s KILL -- "-$job"; [ -z "$reader" ] || kill $reader; exit $status'
)
# Prefer bash, because Debian's sh cannot read with a timeout.
_CHOOSE_SHELL = 'command -v bash >/dev/null && exec bash -c "$@"; exec sh -c "$@"'


def supervised_command(command: Sequence[str]) -> list[str]:
    """Wrap a command in the supervisor shell, without heartbeats and in the current folder."""
    return ["sh", "-c", _CHOOSE_SHELL, "sh", _SUPERVISOR_SCRIPT, "gossip", "", "", *command]


def supervised_shell_line(folder: str, command: str) -> str:
    """Return a line for a host's login shell that runs a supervised command until heartbeats stop.

    Args:
        folder: The working directory, already quoted, or "" for the home folder.
        command: The command line, already quoted.
    """
    folder = folder or "''"
    return f"exec sh -c '{_CHOOSE_SHELL}' sh '{_SUPERVISOR_SCRIPT}' gossip {HEARTBEAT} {folder} {command}"


# -- The local wrapper around ssh -----------------------------------------------------------------------


def ssh_with_heartbeats(ssh: Sequence[str]) -> list[str]:
    """Wrap an ssh command so that it sends the heartbeats that `supervised_shell_line` expects."""
    return [sys.executable, "-I", "-S", __file__, *ssh]


def main(argv: Sequence[str]) -> int:
    """Run ssh, sending it heartbeats until it exits, and return its exit status."""
    stop_requested = threading.Event()
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # ssh inherits this, so it survives to report the exit status
    process = subprocess.Popen(argv, stdin=subprocess.PIPE)
    signal.signal(signal.SIGTERM, lambda *_: stop_requested.set())
    assert process.stdin is not None
    threading.Thread(target=_send_heartbeats, args=(process.stdin, stop_requested), daemon=True).start()
    started_at = time.perf_counter()
    status = process.wait()
    if status == SSH_ERROR_STATUS and time.perf_counter() > started_at + CONNECT_MAX_S:
        time.sleep(REMOTE_EXIT_WAIT_S)  # callers rely on the remote command having ended when this returns
    return status


def _send_heartbeats(ssh_stdin: IO[bytes], stop_requested: threading.Event) -> None:
    with contextlib.suppress(OSError):  # ssh has ended
        while not stop_requested.wait(HEARTBEAT_EVERY_S):
            ssh_stdin.write(f"{HEARTBEAT}\n".encode())
            ssh_stdin.flush()
        ssh_stdin.write(b"end\n")
        ssh_stdin.flush()


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
