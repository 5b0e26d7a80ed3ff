"""Runs a cloud's command line program, explains its errors, and tracks which account it uses."""

from __future__ import annotations

import json
import os
import re
import shlex
import subprocess
import threading
from collections.abc import Mapping, Sequence
from pathlib import Path
from tempfile import TemporaryFile
from typing import Any

from gossip.deploy.clouds import CLOUDS, Cloud, RentedMachine, words
from gossip.deploy.ssh.failures import HostError
from gossip.observe import write_atomically

PATIENCE_S = 900.0  # Azure takes minutes to delete a group
# Disable pagers, prompts, colours and update notices.
QUIET = {"AWS_PAGER": "", "CLOUDSDK_CORE_DISABLE_PROMPTS": "1", "AZURE_CORE_ONLY_SHOW_ERRORS": "1", "NO_COLOR": "1"}
# By default gcloud succeeds with a partial listing. These variables make it fail instead, or warn in older versions.
WHOLE = {"CLOUDSDK_COMPUTE_ALLOW_PARTIAL_ERROR": "false", "CLOUDSDK_CORE_VERBOSITY": "warning"}
SAID_MAX = 300  # limit for quoted error text: Azure may print a whole request as one line


def run(
    cloud: Cloud, command: str, values: Mapping[str, str], ids: Sequence[str] = (), fine: str = "", then: str = ""
) -> Any:
    """Run one of a cloud's command templates.

    Args:
        cloud: The provider.
        command: The template.
        values: The values of its placeholders.
        ids: The machines for {ids}.
        ignored_error: Pattern of a harmless error, such as that a resource already exists.
        on_success: A shell command to run after success, even if this process is killed in the meantime.

    Returns:
        The parsed JSON output, or None if there is none.

    Raises:
        HostError: If the command fails.
    """
    line = words(cloud, command, values, ids)
    done = _finished(cloud, ["sh", "-c", f"{shlex.join(line)} && {{ {then}; }}"] if then else line)
    if done.returncode == 0:
        try:
            return json.loads(done.stdout)
        except ValueError:
            return None
    text = done.stderr + done.stdout
    if fine and re.search(fine, text):
        return None
    raise _explained(cloud, text, values)


def machines_at(cloud: Cloud, values: Mapping[str, str]) -> list[RentedMachine]:
    """Return all machines of a deployment at a place. Raises HostError if the cloud's answer may lack some."""
    done = _finished(cloud, words(cloud, cloud.list, values))
    if done.returncode and re.search(cloud.gone, done.stderr):
        return []
    if done.returncode or re.search(cloud.partial, done.stderr):
        raise _explained(cloud, done.stderr + done.stdout, values)
    try:
        return list(cloud.machines(json.loads(done.stdout)))
    except (ValueError, KeyError, TypeError, IndexError, AttributeError) as error:
        raise HostError("refused", f"{cloud.title} lists machines in an unknown form ({error!r})") from error


def _finished(cloud: Cloud, line: Sequence[str]) -> subprocess.CompletedProcess[str]:
    try:  # use files: a pipe would break if this process died, and would kill the command
        with TemporaryFile("w+", errors="replace") as output, TemporaryFile("w+", errors="replace") as errors:
            done = subprocess.run(
                line,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=errors,
                env=os.environ | QUIET | WHOLE,
                timeout=PATIENCE_S,
                start_new_session=True,  # the request completes despite Ctrl-C, and a later listing shows it
                check=False,
            )
            output.seek(0)
            errors.seek(0)
            return subprocess.CompletedProcess(line, done.returncode, output.read(), errors.read())
    except FileNotFoundError:
        raise HostError(
            "no program", f"{cloud.program} is not installed on this machine; get it from {cloud.install}, and log in"
        ) from None
    except (OSError, subprocess.TimeoutExpired) as error:
        raise HostError("no answer", f"{cloud.program} did not start, or did not finish ({error})") from error


def _explained(cloud: Cloud, text: str, values: Mapping[str, str]) -> HostError:
    lines = [line.strip(" -") for line in text.splitlines() if line.strip(" -")]
    for pattern, code, sentence in cloud.errors:
        if "{type}" in sentence and "type" not in values:  # the command was about no single machine
            continue
        if match := next(filter(None, (re.search(pattern, line) for line in lines)), None):
            said = match.string
            if len(said) > SAID_MAX:
                said = said[match.start() :][:SAID_MAX] + "..."
            return HostError(code, f"{cloud.title}: {sentence.format(words=said, **values)}")
    telling = next((at for at, line in enumerate(lines) if re.search(f"error|{cloud.partial}", line, re.I)), -1)
    said = lines[telling] if lines else "it gave no reason"
    if telling >= 0 and re.search(f":$|{cloud.partial}", said):  # a heading, and the reason in the next line
        said = " ".join(lines[telling : telling + 2])
    return HostError("refused", f"{cloud.title}: {said}")


class Accounts:
    """Records, in the deployment's folder, which account of each cloud rented its machines.

    Another account would list no machines, although they are still running.
    """

    def __init__(self, folder: Path) -> None:
        self._file = folder / "accounts.json"
        self._lock = threading.Lock()

    def _known(self) -> dict[str, str]:
        """Return the recorded account of each cloud. Earlier versions of gossip recorded none."""
        return json.loads(self._file.read_text(encoding="utf-8")) if self._file.exists() else {}

    def note(self, name: str, place: str) -> None:
        """Record the current account of the cloud `name` before its first order. Raises HostError if that fails."""
        with self._lock:
            known = self._known()
            if name not in known:
                write_atomically(self._file, json.dumps(known | {name: _now_in(name, place)}).encode(), mode=0o600)

    def check(self, name: str, place: str) -> None:
        """Raise HostError if the cloud's program no longer uses the account that rented the machines."""
        then = self._known().get(name)
        if then and (now := _now_in(name, place)) != then:
            cloud = CLOUDS[name]
            raise HostError(
                "other account",
                (
                    f"{cloud.title}: {cloud.program} now uses {now or 'no account'}, but the machines were "
                    f"rented with {then}: {cloud.choose.format(account=then)}"
                ),
            )

    def forget(self) -> None:
        """Delete the record, once all rented machines are gone."""
        self._file.unlink(missing_ok=True)


def _now_in(name: str, place: str) -> str:
    cloud = CLOUDS[name]
    return str(run(cloud, cloud.account, {"place": place}) or "")
