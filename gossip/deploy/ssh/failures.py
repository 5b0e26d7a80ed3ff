"""Turns a failed ssh call's exit status and error output into a one-sentence explanation with a suggested fix."""

import re
import shlex
from collections.abc import Sequence
from pathlib import Path

from gossip.deploy.ssh.hostfile import Host
from gossip.errors import GossipError

WRONG_SHELL_EXIT_STATUS = 86  # exit status if a shell, instead of Python, read the agent that connection.py sent

# (pattern of ssh's error, code, explanation), tried in this order. The output may contain a jump host's greeting, so
# the patterns are whole phrases of ssh, not single words. {detail} is the line that matched. `_placeholder_values`
# fills in the other placeholders: {it} and {its} name the machine that failed, and the rest are commands to suggest.
_FAILURES: tuple[tuple[str, str, str], ...] = (
    (r"HOST IDENTIFICATION HAS CHANGED", "host key",
     "{its} host key differs from the one in known_hosts; if you expected that: {forget_key}"),
    (r"No \S+ host key is known|Host key verification failed", "host key",
     "{its} host key is not in known_hosts; connect once by hand: {by_hand}"),
    (r"Permissions \S+ for .* are too open", "key refused",
     "ssh ignores one of your keys, because other users can read it ({detail}); chmod 600 that file"),
    (r"signing failed for", "key refused",
     "your ssh agent did not sign ({detail}); unlock it, or touch the security key, by hand: {by_hand}"),
    (r"Too many authentication failures", "key refused",
     "{it} refused the login after too many wrong keys ({detail}); name the right one: "
     "--ssh-option IdentityFile=FILE "
     "--ssh-option IdentitiesOnly=yes"),
    (r"Permission denied", "key refused",
     "{it} accepts none of your keys ({detail}), and gossip cannot log in with a password; {copy_key} installs your "
     "key there, ssh-add unlocks one that has a passphrase"),
    (r"Could not resolve hostname", "unknown name", "no machine of this name ({detail}); check the hostfile"),
    (r"Connection (refused|timed out)|No route to host|Network is unreachable|Host is down|Operation timed out|"
     r"Connection to .* (timed out|closed)|Connection reset by peer|Broken pipe|not responding", "unreachable",
     "cannot be reached ({detail}); is it on and awake, and does sshd listen there?"),
    (r"open failed|forwarding failed", "unreachable",
     "cannot be reached from the jump host ({detail}); is it on, and does the jump host forward?"),
    (r"banner line|invalid format", "unreachable", "something other than sshd listens on this port ({detail})"),
    (r"^(command-line|/.+):? line [0-9]+: |Bad owner or permissions|_expand: ",
     "ssh option", "ssh does not accept its options ({detail})"),
)  # fmt: skip
# Matches ssh's messages that the connection was closed before the login. If ssh reports nothing else, an sshd had too
# many pending connections. With a jump host, ssh adds such a message to every failure, so other messages take priority.
_CLOSED_BEFORE_LOGIN = re.compile(
    r"(ssh|kex)_exchange_identification: .*(closed|reset|Broken pipe)|Connection (closed|reset) by .* port |"
    r"banner exchange: Connection to .*(closed|reset|Broken pipe)"
)
# Matches the messages that ssh adds when the connection to a jump host has failed.
_JUMP_HOST_FAILED = re.compile(r"(ssh|kex)_exchange_identification: |.* UNKNOWN port ")
_NON_INTERACTIVE_OPTIONS = ("batchmode", "stricthostkeychecking")  # left out of commands suggested to the user


class HostError(GossipError):
    """An operation has failed on one host. `code` is a short machine-readable cause."""

    def __init__(self, code: str, text: str) -> None:
        super().__init__(text)
        self.code = code


class ClosedBeforeLoginError(HostError):
    """An sshd, the host's or a jump host's, closed the connection before the login. Nothing was done on the host."""


def explain_ssh_failure(host: Host, python: str, status: int, text: str, options: Sequence[str]) -> HostError:
    """Return the error that explains a failed ssh call.

    Args:
        host: The host that was called.
        python: The Python executable that was to run there.
        status: The exit status of ssh.
        text: The error output of ssh and of the host's shell.
        options: The user's `ssh -o` options. They are repeated in the commands that the error suggests.
    """
    lines = [line.strip() for line in text.splitlines() if line.strip()]
    last_line = lines[-1] if lines else f"exit status {status}"
    if status == 255:  # ssh itself failed, not the remote command
        return _connection_failure(host, lines, options)
    # fish parses its whole input before running any of it, so it reports a syntax error instead of exiting with
    # WRONG_SHELL_EXIT_STATUS.
    if status == WRONG_SHELL_EXIT_STATUS or any(line.startswith("fish: Expected") for line in lines):
        return HostError(
            "shell",
            (
                "its login script starts another shell instead of running the command; change .bashrc, or"
                " whatever its shell reads, to do that only in a terminal"
            ),
        )
    # A login script may complain about missing commands, too. Only lines that name our Python count.
    name = re.escape(python.rpartition("/")[2])
    relevant_lines = [line for line in lines if re.search(rf"{name}(?![\w.-])", line)]
    not_found_lines = [
        line for line in relevant_lines if re.search("not found|unknown command|permission denied", line, re.IGNORECASE)
    ]
    if status in (126, 127) or not_found_lines:  # a shell's statuses for "not executable" and "not found"
        advice = "install Python 3.11 or newer, or name it with --python"
        if python.startswith(f"{Path.home()}/"):  # the shell on this machine has expanded a ~
            advice += "; for a path in the host's home folder: --python '~/...', in quotes"
        return HostError(
            "no python", f"no {python} there ({(not_found_lines or relevant_lines or [last_line])[0]}); {advice}"
        )
    return HostError("failed", f"{python} ended there without an answer: {last_line}")


def _connection_failure(host: Host, lines: list[str], options: Sequence[str]) -> HostError:
    """Explain a failure of ssh itself (exit status 255) from the lines of its error output."""
    relevant_lines = [line for line in lines if not _CLOSED_BEFORE_LOGIN.match(line)]
    for pattern, code, explanation in _FAILURES:
        if error_line := next((line for line in reversed(relevant_lines) if re.search(pattern, line)), None):
            has_jump_host_failed = any(map(_JUMP_HOST_FAILED.match, lines))
            return HostError(
                code,
                explanation.format(
                    detail=error_line, **_placeholder_values(host, lines, options, has_jump_host_failed)
                ),
            )
    if len(relevant_lines) < len(lines):
        return ClosedBeforeLoginError(
            "unreachable",
            f"its sshd or a jump host's closes the connection before a login ({lines[-1]}): it has too many logins at "
            "once (MaxStartups in its sshd_config), or does not let this machine in",
        )
    return HostError("unreachable", f"ssh ended: {lines[-1] if lines else 'it gave no reason'}")


def _placeholder_values(
    host: Host, lines: list[str], options: Sequence[str], has_jump_host_failed: bool
) -> dict[str, str]:
    """Return the values of the placeholders in _FAILURES: which machine failed, and which commands to suggest."""
    shown_options = [
        option for option in options if re.split("[= ]", option)[0].lower() not in _NON_INTERACTIVE_OPTIONS
    ]
    target = [word for option in shown_options for word in ("-o", option)]
    target += [*(["-p", str(host.port)] if host.port else []), host.target]
    text = "\n".join(lines)
    # The name that ssh uses in known_hosts: HOST, [HOST]:PORT, or an alias from the ssh config.
    name = re.search(r"[Hh]ost key for (\S+) has changed", text)
    file = re.search(r"Offending \S+ key in (.+):[0-9]+", text)
    if name:
        known_as = name[1]
    elif host.port not in (0, 22):
        known_as = f"[{host.name}]:{host.port}"
    else:
        known_as = host.name
    remove_key = ["ssh-keygen", "-R", known_as, *(["-f", file[1]] if file else [])]
    return {
        "it": "the jump host" if has_jump_host_failed else "it",
        "its": "the jump host's" if has_jump_host_failed else "its",
        "by_hand": shlex.join(["ssh", "-o", "StrictHostKeyChecking=ask", *target]),
        "copy_key": "ssh-copy-id JUMP-HOST" if has_jump_host_failed else shlex.join(["ssh-copy-id", *target]),
        "forget_key": shlex.join(remove_key),
    }
