"""Runs a cloud's command line tool, explains its errors, and tracks which account it uses."""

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

from gossip.deploy.clouds import CLOUDS, Cloud, RentedMachine, build_command
from gossip.deploy.ssh.failures import HostError
from gossip.deploy.ssh.hostfile import Host
from gossip.util.atomic_files import write_atomically

CLOUD_COMMAND_TIMEOUT_S = 900.0  # Azure takes minutes to delete a group
# Disable pagers, prompts, colours and update notices.
NON_INTERACTIVE_ENV = {
    "AWS_PAGER": "",
    "CLOUDSDK_CORE_DISABLE_PROMPTS": "1",
    "AZURE_CORE_ONLY_SHOW_ERRORS": "1",
    "NO_COLOR": "1",
}
# By default gcloud succeeds with a partial listing. These variables make it fail instead, or warn in older versions.
COMPLETE_LISTING_ENV = {"CLOUDSDK_COMPUTE_ALLOW_PARTIAL_ERROR": "false", "CLOUDSDK_CORE_VERBOSITY": "warning"}
ERROR_CHARS_MAX = 300  # limit for quoted error text: Azure may print a whole request as one line


def run(
    cloud: Cloud,
    command: str,
    values: Mapping[str, str],
    ids: Sequence[str] = (),
    ignored_error: str = "",
    on_success: str = "",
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
    argv = build_command(cloud, command, values, ids)
    result = _run_to_completion(
        cloud, ["sh", "-c", f"{shlex.join(argv)} && {{ {on_success}; }}"] if on_success else argv
    )
    if result.returncode == 0:
        try:
            return json.loads(result.stdout)
        except ValueError:
            return None
    text = result.stderr + result.stdout
    if ignored_error and re.search(ignored_error, text):
        return None
    raise _explain_error(cloud, text, values)


def host_price(host: Host) -> float:
    """Return a host's hourly price: that in the hostfile, or else its cloud's; 0 if it is unknown."""
    if host.price or host.rental is None or not (cloud := CLOUDS[host.rental.cloud]).price:
        return host.price
    try:
        return cloud.parse_price(run(cloud, cloud.price, {"place": host.rental.place, "type": host.rental.type}))
    except HostError, KeyError, IndexError, TypeError, ValueError:  # the account may not be allowed to see prices
        return 0.0


def list_machines(cloud: Cloud, values: Mapping[str, str]) -> list[RentedMachine]:
    """Return a deployment's machines in one zone or region. Raises HostError if the listing may be incomplete."""
    result = _run_to_completion(cloud, build_command(cloud, cloud.list, values))
    if result.returncode and re.search(cloud.not_found_error, result.stderr):
        return []
    if result.returncode or re.search(cloud.partial_listing_warning, result.stderr):
        raise _explain_error(cloud, result.stderr + result.stdout, values)
    try:
        return list(cloud.parse_machines(json.loads(result.stdout)))
    except (ValueError, KeyError, TypeError, IndexError, AttributeError) as error:
        raise HostError("refused", f"{cloud.title} lists machines in an unknown form ({error!r})") from error


def _run_to_completion(cloud: Cloud, argv: Sequence[str]) -> subprocess.CompletedProcess[str]:
    try:  # capture the output in files: if this process died, a broken pipe would kill the command
        with TemporaryFile("w+", errors="replace") as output, TemporaryFile("w+", errors="replace") as errors:
            result = subprocess.run(
                argv,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=errors,
                env=os.environ | NON_INTERACTIVE_ENV | COMPLETE_LISTING_ENV,
                timeout=CLOUD_COMMAND_TIMEOUT_S,
                start_new_session=True,  # so that Ctrl-C does not abort a request halfway
                check=False,
            )
            output.seek(0)
            errors.seek(0)
            return subprocess.CompletedProcess(argv, result.returncode, output.read(), errors.read())
    except FileNotFoundError:
        raise HostError(
            "no program",
            f"{cloud.cli} is not installed on this machine; get it from {cloud.install_url}, and log in",
        ) from None
    except (OSError, subprocess.TimeoutExpired) as error:
        raise HostError("no answer", f"{cloud.cli} did not start, or did not finish ({error})") from error


def _explain_error(cloud: Cloud, text: str, values: Mapping[str, str]) -> HostError:
    lines = [line.strip(" -") for line in text.splitlines() if line.strip(" -")]
    for pattern, code, message_template in cloud.errors:
        if "{type}" in message_template and "type" not in values:  # the command had no machine type to fill in
            continue
        if match := next(filter(None, (re.search(pattern, line) for line in lines)), None):
            detail = match.string
            if len(detail) > ERROR_CHARS_MAX:
                detail = detail[match.start() :][:ERROR_CHARS_MAX] + "..."
            return HostError(code, f"{cloud.title}: {message_template.format(detail=detail, **values)}")
    error_index = next(
        (index for index, line in enumerate(lines) if re.search(f"error|{cloud.partial_listing_warning}", line, re.I)),
        -1,
    )
    detail = lines[error_index] if lines else "it gave no reason"
    # If the line is only a heading, the reason follows on the next line.
    if error_index >= 0 and re.search(f":$|{cloud.partial_listing_warning}", detail):
        detail = " ".join(lines[error_index : error_index + 2])
    return HostError("refused", f"{cloud.title}: {detail}")


class Accounts:
    """Records, in the deployment's folder, which account of each cloud rented its machines.

    If the user switched accounts, the cloud would list no machines, and running machines would appear to be deleted.
    """

    def __init__(self, folder: Path) -> None:
        self._file = folder / "accounts.json"
        self._lock = threading.Lock()

    def _load(self) -> dict[str, str]:
        """Return the recorded account of each cloud. Earlier versions of gossip recorded none."""
        return json.loads(self._file.read_text(encoding="utf-8")) if self._file.exists() else {}

    def remember(self, name: str, place: str) -> None:
        """Record the current account of the cloud `name`, before the first machine is rented. Raises HostError."""
        with self._lock:
            accounts = self._load()
            if name not in accounts:
                write_atomically(
                    self._file, json.dumps(accounts | {name: _current_account(name, place)}).encode(), mode=0o600
                )

    def check(self, name: str, place: str) -> None:
        """Raise HostError if the cloud's tool no longer uses the account that rented the machines."""
        original_account = self._load().get(name)
        if original_account and (current_account := _current_account(name, place)) != original_account:
            cloud = CLOUDS[name]
            raise HostError(
                "other account",
                (
                    f"{cloud.title}: {cloud.cli} now uses {current_account or 'no account'}, but the machines were "
                    f"rented with {original_account}: {cloud.switch_account_hint.format(account=original_account)}"
                ),
            )

    def forget(self) -> None:
        """Delete the record, once all rented machines are gone."""
        self._file.unlink(missing_ok=True)


def _current_account(name: str, place: str) -> str:
    cloud = CLOUDS[name]
    return str(run(cloud, cloud.show_account, {"place": place}) or "")
