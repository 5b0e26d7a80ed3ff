"""The client that reads from and publishes to a directory of runs.

Entries without a valid signature are rejected.
"""

import contextlib
import gzip
import io
import re
import sys
import time
import zlib
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, urlencode, urlsplit, urlunsplit

import msgspec

from gossip.apps.directory.contacts import Contact, read_contacts
from gossip.apps.directory.entry import Entry
from gossip.apps.directory.store import LIST_BYTES_MAX, LIST_FILE_NAME, EntryStore, verify_entries
from gossip.errors import NetworkError, SpecError
from gossip.util import web
from gossip.util.strict_json import parse_json

__all__ = ["Entry", "trainings"]

TIMEOUT_S = 20.0  # the timeout of each connection attempt and each read
REJECTIONS_SHOWN_MAX = 5  # at most this many rejected entries are reported individually
RESPONSE_BYTES_MAX = 64 << 10  # limit for every response except the list of runs


def trainings(
    address: str,
    key: str = "",
    say: Callable[[str], None] | None = None,
    *,
    on_received: Callable[[int], object] = lambda count: None,
) -> list[Entry]:
    """Return the open runs that a directory lists.

    Args:
        address: An http(s) URL or a folder.
        key: The access key of a private directory, unless the URL contains it.
        say: Called with a message for each rejected entry. The default prints to stderr.
        on_received: Called with the size in bytes of each part of the response, before decompression.

    Raises:
        GossipError: If the directory cannot be read.
    """
    rejections = list[str]()
    now = time.time()
    if is_url(address):
        entries = verify_entries(_fetch_list(address, key, on_received), now, rejections)
    else:
        store = EntryStore(existing_folder(address))
        rejections += store.rescan(now)
        entries = store.entries
    hidden_count = len(rejections) - REJECTIONS_SHOWN_MAX
    for line in (*rejections[:REJECTIONS_SHOWN_MAX], *([f"{hidden_count} more"] if hidden_count > 0 else [])):
        (say or _print)(f"left out {line}")
    return [signed_entry.entry for signed_entry in entries.values() if signed_entry.entry.expires > now]


def send(address: str, entry: bytes, key: str = "") -> None:
    """Send a signed entry to a directory.

    Raises:
        NetworkError: If the directory is unreachable or rejects the entry. Includes the directory's reason.
    """
    with _naming_in_errors(address):
        with contextlib.suppress(ValueError, TypeError, KeyError):
            if parse_json(_request(address, key, entry))["id"]:
                return
        # A 301 or 302 redirect, for example from http to https, turns the POST into a GET without the entry.
        raise NetworkError("did not accept the entry; is this a directory's address, or is it at https://?")


def contacts(address: str, run_id: str, key: str = "", report: Sequence[Contact] = ()) -> list[Contact]:
    """Fetch the addresses that a run's members have reported to a directory server.

    Args:
        address: The directory's URL.
        run_id: The id of the run's entry.
        key: The access key of a private directory.
        report: Contacts to add to the directory first.

    Raises:
        NetworkError: If the request fails, or the directory does not store `report`.
    """
    with _naming_in_errors(address):
        try:
            members = read_contacts(_request(address, key, msgspec.json.encode(report) if report else None, run_id))
        except ValueError as error:
            raise NetworkError("has no list of members; is this a directory's address?") from error
        if not set(report) <= set(members):
            raise NetworkError("did not accept the members' addresses; is it at https://?")
    return members


def is_url(address: str) -> bool:
    """Whether a directory is on a web server, and not in a folder."""
    return address.lower().startswith(("http://", "https://"))


def parse_directory_folder(location: str) -> Path:
    """Convert a location typed by the user into a path. Raises SpecError if it looks like a URL without http://."""
    if (
        re.match(r"([\w.-]+:\d+|www\.[\w.-]+|[\w.-]+\.(com|org|net|edu|io))(/|\Z)|https?:", location)
        and not Path(location).exists()
    ):
        raise SpecError(f"{location}: expected a folder, or an address that begins with http:// or https://")
    return Path(location).expanduser()


def existing_folder(location: str) -> Path:
    """Convert a location into the path of an existing folder, or raise SpecError."""
    if not (folder := parse_directory_folder(location)).is_dir():
        raise SpecError(f"{location}: no such folder; a directory on the web begins with https:// or http://")
    return folder


def _print(line: str) -> None:
    from gossip.ui.streams import printable

    print(printable(line), file=sys.stderr)


@contextlib.contextmanager
def _naming_in_errors(address: str) -> Iterator[None]:
    """Add the URL and any proxy to a NetworkError, since the proxy may have caused it."""
    try:
        yield
    except NetworkError as error:
        without_key = address.partition("?")[0][:200]
        message = f"{without_key}: {error}{web.proxy_note(address)}"
        # The proxy note starts with "; the request". After a question mark, it must start a new sentence instead.
        raise NetworkError(message.replace("?; the request", "? The request")) from error


def _fetch_list(address: str, key: str, on_received: Callable[[int], object]) -> list[dict[str, Any]]:
    with _naming_in_errors(address):
        try:
            return msgspec.json.decode(_request(address, key, on_received=on_received), type=list[dict[str, Any]])
        except (ValueError, RecursionError) as error:
            raise NetworkError(f"has no list of runs ({error}); is this a directory's address?") from error


def _request(
    address: str,
    key: str,
    body: bytes | None = None,
    run_id: str = "",
    on_received: Callable[[int], object] = lambda count: None,
) -> bytes:
    """Request /list, or /members if `run_id` is given, and return the response. A `body` is sent by POST.

    Raises:
        NetworkError: If the request fails, or the response is damaged or too large.
    """
    headers = {"Accept-Encoding": "gzip", "Content-Type": "application/json"}
    max_bytes = LIST_BYTES_MAX if body is None and not run_id else RESPONSE_BYTES_MAX
    try:
        with web.request(_url(address, key, run_id), headers, TIMEOUT_S, body) as response:
            received = io.BytesIO()
            for part in response.iter_raw():  # undecoded, so that the limit holds before and after decompression
                on_received(received.write(part))
                if received.tell() > max_bytes:
                    break
        data = received.getvalue()
        if len(data) <= max_bytes and response.headers.get("Content-Encoding") == "gzip":
            data = gzip.GzipFile(fileobj=io.BytesIO(data)).read(max_bytes + 1)
    except (zlib.error, gzip.BadGzipFile, EOFError) as error:
        raise NetworkError(f"its answer is damaged ({error}); try again later") from error
    except (web.UnreachableError, web.BrokenConnectionError, ValueError) as error:  # ValueError: a malformed address
        raise NetworkError(f"cannot be reached ({error}); is the address right?") from error
    except web.WebError as error:
        raise NetworkError(str(error)) from error
    if not response.is_success:
        raise NetworkError(_reason(response.status_code, response.reason_phrase, data[:RESPONSE_BYTES_MAX]))
    if len(data) > max_bytes:
        raise NetworkError(f"its answer has more than {max_bytes:,} bytes; is this a directory's address?")
    return data


def _reason(status: int, phrase: str, content: bytes) -> str:
    """Return the directory's error message, or a generic one if the server is not a directory."""
    try:
        return str(parse_json(content)["error"])
    except ValueError, KeyError, TypeError:
        return f"answers {status} {phrase}; is this a directory's address?"


def _url(address: str, key: str, run_id: str) -> str:
    parts = urlsplit(address)
    query = dict(parse_qsl(parts.query)) | ({"key": key} if key else {}) | ({"model_id": run_id} if run_id else {})
    path = f"{parts.path.removesuffix('index.html').rstrip('/')}/{'members' if run_id else LIST_FILE_NAME}"
    return urlunsplit((parts.scheme, parts.netloc, path, urlencode(query), ""))
