"""Downloads a file over HTTP. An interrupted download is kept, and the next attempt requests only the rest.

RFC 9110, 14.2: a server that supports range requests answers 206, and says in Content-Range what it sends; others
answer 200 and send the whole file. If-Range is not used. The file's SHA-256 is known, so a mixture of two versions is
noticed at the end, and the whole file is fetched again.
"""

from __future__ import annotations

import hashlib
import http.client
import os
import re
import ssl
import sys
import time
import urllib.error
import urllib.request
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO
from urllib.parse import urlsplit

from gossip.data.finding import recognise
from gossip.data.recipes import RecipeFile
from gossip.errors import DataError
from gossip.platforms.files import open_descriptor
from gossip.platforms.locks import lock_file
from gossip.util.web import WebClient, describe_certificate_error

Progress = Callable[[str, int, int], None]
"""Called with a file's name, the number of bytes received so far, and the file's total size."""

NETWORK_TIMEOUT_S = 30.0  # timeout of one connect or read, not of a whole download
CHUNK_BYTES = 1 << 16
# Delays between retries. The sequence restarts whenever an attempt gets further into the file than any earlier attempt.
RETRY_DELAYS_S = (1.0, 3.0, 9.0)
RETRY_AFTER_MAX_S = 60.0  # give up on a server whose Retry-After header asks for a longer delay
DEFAULT_SLEEP = time.sleep
RETRY_STATUSES = (408, 425, 429, 500, 502, 503, 504)  # HTTP statuses after which the request is tried again
DOWNLOADED_BYTES_BY_FILE: Counter[str] = Counter()
"""Bytes that this process has downloaded, by file."""
CONNECTION_BROKE_MESSAGE = "the connection broke"
CAPTIVE_PORTAL_MESSAGE = "a web page instead of the file: does this network want you to log in first?"
PROGRESS_LINE_EVERY_S = 10.0  # interval between progress lines when the output is not a terminal


class DownloadError(DataError):
    """A download has failed."""


class PartialDownload:
    """The part of a file that has arrived, in memory and in a file on disk, so that a later process can resume.

    The file is created when the first bytes arrive. If it cannot be written, or another process is downloading into it,
    the bytes are kept only in memory.
    """

    def __init__(self, path: Path) -> None:
        self.content = bytearray()
        self._path = path
        self._file: BinaryIO | None = None
        self._created_folders: list[Path] = []  # innermost first
        if os.path.exists(path):  # noqa: PTH110 - Path.exists raises for a folder that cannot be read
            self._open()
        if self._file:
            self._file.seek(0)
            self.content += self._file.read()

    def _open(self) -> None:
        with suppress(OSError):
            self._created_folders = [folder for folder in self._path.parents if not folder.exists()]
            self._path.parent.mkdir(parents=True, exist_ok=True)
            file = os.fdopen(open_descriptor(self._path, os.O_RDWR | os.O_CREAT | os.O_APPEND), "a+b", buffering=0)
            try:
                if not lock_file(file.fileno()):
                    raise OSError("no locks")
                self._file = file
            except OSError:
                file.close()

    @property
    def is_on_disk(self) -> bool:
        return self._file is not None

    def append(self, chunk: bytes) -> None:
        if not self.content and not self._file:
            self._open()
            self.clear()  # discard anything that another process has written meanwhile
        self.content += chunk
        try:
            if self._file and self._file.write(chunk) != len(chunk):
                self.close()
        except OSError:  # the disk is full
            self.close()

    def clear(self) -> None:
        self.content.clear()
        if self._file:
            self._file.truncate(0)

    def close(self) -> None:
        """Keep the file for the next attempt. An empty one is deleted, with the folders that were made for it."""
        if self._file is None:
            return
        if not self.content:
            self._path.unlink(missing_ok=True)
        self._file.close()
        self._file = None
        if not self.content:
            with suppress(OSError):  # a folder that is not empty stays
                for folder in self._created_folders:
                    folder.rmdir()


def download(file: RecipeFile, path: Path, report: Progress, pause: Callable[[float], object] = DEFAULT_SLEEP) -> bytes:
    """Download a file from the first of its urls that has it, and return its verified content.

    Args:
        file: The file's URLs, size and hash.
        path: Where the partial download is stored.
        report: The progress callback.
        pause: Sleeps for a number of seconds between attempts.

    Raises:
        DownloadError: If all URLs fail. The message gives the reason for each.
    """
    part = PartialDownload(path)
    errors = []
    try:
        for url in file.urls:
            host: str | None = url
            web = WebClient()
            try:
                host = urlsplit(url).hostname
                content = _fetch(web, url, file, part, report, pause)
                part.clear()
                return content
            except (DownloadError, ValueError) as error:  # ValueError: the url is malformed
                errors.append(f"{host}: {error}{web.proxy_note}")
        if part.content and part.is_on_disk:
            errors.append(
                f"{_format_progress(len(part.content), file.bytes)} have arrived, and the next attempt fetches the rest"
            )
        raise DownloadError("; ".join(errors))
    finally:
        part.close()


@contextmanager
def progress_bar() -> Iterator[Progress]:
    """Show a temporary progress bar on standard error, or periodic lines if that is not a terminal."""
    from rich.console import Console
    from rich.progress import BarColumn, DownloadColumn, TextColumn, TimeRemainingColumn, TransferSpeedColumn
    from rich.progress import Progress as Bar

    console = Console(stderr=True)
    if not console.is_terminal or console.is_dumb_terminal:
        yield _progress_lines()
        return
    name = TextColumn("{task.description}")
    columns = (name, BarColumn(), DownloadColumn(), TransferSpeedColumn(), TimeRemainingColumn())
    with Bar(*columns, console=console, transient=True) as bar:
        console.show_cursor()  # Ctrl-C ends the process at once, which would leave the cursor hidden
        task = bar.add_task("", total=None)
        yield lambda name, done, total: bar.update(task, description=name, completed=done, total=total)


def _progress_lines() -> Progress:
    printed_at = time.perf_counter()

    def report(name: str, done: int, total: int) -> None:
        nonlocal printed_at
        if time.perf_counter() - printed_at >= PROGRESS_LINE_EVERY_S:
            printed_at = time.perf_counter()
            print(f"{name}: {_format_progress(done, total)}", file=sys.stderr)

    return report


def _fetch(
    web: WebClient,
    url: str,
    file: RecipeFile,
    part: PartialDownload,
    report: Progress,
    pause: Callable[[float], object],
) -> bytes:
    """Download a file from one URL, with retries. Raises DownloadError on a permanent error or after the last retry."""
    initial_bytes = furthest_offset = len(part.content)
    delays = iter(RETRY_DELAYS_S)
    while True:
        is_resumed = bool(part.content)
        retry_after_s = 0.0
        try:
            is_complete = _receive(web, url, file, part, report)
            if verified_content := recognise(part.content, file.contents):  # checks the size and the SHA-256
                return verified_content
            if not is_complete:
                raise ConnectionError(CONNECTION_BROKE_MESSAGE)
            reason = _describe_mismatch(part.content, file)
            part.clear()
            if not is_resumed:
                raise DownloadError(reason)
        except urllib.error.HTTPError as error:
            reason = CAPTIVE_PORTAL_MESSAGE if error.code == 511 else f"{error.code} {error.reason}"
            if error.code not in RETRY_STATUSES:
                raise DownloadError(reason) from error
            retry_after = error.headers.get("Retry-After", "")
            retry_after_s = float(retry_after) if retry_after.isdecimal() else 0.0
        except (OSError, http.client.HTTPException) as error:
            reason = _reason(error)
            is_unreachable = isinstance(error, urllib.error.URLError) and len(part.content) == initial_bytes
            if is_unreachable or isinstance(error, http.client.InvalidURL):
                raise DownloadError(reason) from error
        if len(part.content) > furthest_offset:
            furthest_offset = len(part.content)
            delays = iter(RETRY_DELAYS_S)
        delay_s = next(delays, None)
        if delay_s is None or retry_after_s > RETRY_AFTER_MAX_S:
            reason += ", even after several retries" if delay_s is None else f" for {retry_after_s:.0f} s"
            raise DownloadError(reason)
        delay_s = max(delay_s, retry_after_s)
        host = urlsplit(url).hostname
        retry_note = f"at {_format_progress(len(part.content), file.bytes)}; next try in {delay_s:.0f} s"
        print(f"{file.name}: {host}: {reason}, {retry_note}{web.proxy_note}", file=sys.stderr)
        pause(delay_s)


def _receive(web: WebClient, url: str, file: RecipeFile, part: PartialDownload, report: Progress) -> bool:
    """Request the missing part once. Returns whether the file is complete after it.

    Raises OSError or HTTPException if the request fails, and DownloadError if the server sends a web page instead of
    the file.
    """
    headers = {"User-Agent": "gossip-sgd"}
    if part.content:
        headers["Range"] = f"bytes={len(part.content)}-"
    try:
        response = web.open(urllib.request.Request(url, headers=headers), NETWORK_TIMEOUT_S)
    except urllib.error.HTTPError as error:
        if error.code == 416 and part.content:  # Range Not Satisfiable: the file has no more bytes than we have
            return True
        raise
    # A server may compress a file again, or decompress it (Content-Encoding). `recognise` accepts both, so the size may
    # differ a little from the expected ones.
    max_bytes = max(file.contents)  # its keys are the expected sizes
    max_bytes += max_bytes // 1000 + 1000
    with response:
        # Without a Content-Length, a broken connection looks like the end of the file, so compare with the expected
        # size instead.
        size = file.bytes if response.length is None else response.length
        chunk = response.read1(CHUNK_BYTES)
        if response.status == 206:
            content_range = re.match(r"bytes (\d+)-\d+/(\d*)", response.headers.get("Content-Range", ""), re.IGNORECASE)
            if content_range is None or int(content_range[1]) != len(part.content):
                part.clear()
                raise ConnectionError("the server sent a different part of the file from the one requested")
            size = int(content_range[2] or file.bytes)
        else:
            if chunk.lstrip().startswith(b"<") and b"\0" not in chunk[:8]:  # a binary file may begin with "<"
                raise DownloadError(CAPTIVE_PORTAL_MESSAGE)
            part.clear()
        while chunk and len(part.content) <= max_bytes:
            DOWNLOADED_BYTES_BY_FILE[file.name] += len(chunk)
            part.append(chunk)
            report(file.name, len(part.content), file.bytes)
            chunk = response.read1(CHUNK_BYTES)
        if not chunk and response.length:
            raise ConnectionError(CONNECTION_BROKE_MESSAGE)
    return bool(chunk) or len(part.content) >= size


def _describe_mismatch(content: bytes | bytearray, file: RecipeFile) -> str:
    if len(content) == file.bytes:
        digest = hashlib.sha256(content).hexdigest()
        return f"the server has a file of that size, but with another sha256: {digest}"
    return f"the server sent {'more' if len(content) > file.bytes else 'fewer'} bytes than the expected {file.bytes:,}"


def _format_progress(done: int, total: int) -> str:
    unit, name = (1e6, "MB") if total >= 1e6 else (1e3, "kB")
    return f"{done / unit:.1f} of {total / unit:.1f} {name}"


def _reason(error: Exception) -> str:
    """Return the cause of an error in words. A URLError has it in its attribute `reason`."""
    error = getattr(error, "reason", error)
    if isinstance(error, http.client.IncompleteRead):
        return CONNECTION_BROKE_MESSAGE
    if isinstance(error, ssl.SSLCertVerificationError):
        return describe_certificate_error(error)
    return getattr(error, "strerror", None) or str(error) or type(error).__name__
