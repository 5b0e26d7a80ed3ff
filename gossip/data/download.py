"""Downloads a file over HTTP. An interrupted download is kept, and the next attempt requests only the rest.

RFC 9110, 14.2: a server that supports range requests answers 206, and says in Content-Range what it sends; others
answer 200 and send the whole file. If-Range is not used. The file's SHA-256 is known, so a mixture of two versions is
noticed at the end, and the whole file is fetched again.
"""

import hashlib
import os
import re
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import BinaryIO
from urllib.parse import urlsplit

from gossip.data.finding import recognise
from gossip.data.recipes import RecipeFile
from gossip.errors import DataError
from gossip.platforms.files import open_descriptor
from gossip.platforms.locks import lock_file
from gossip.util import web
from gossip.util.units import format_bytes

Progress = Callable[[str, int, int], None]
"""Called with a file's name, the number of bytes received so far, and the file's total size."""

NETWORK_TIMEOUT_S = 30.0  # timeout of one connect or read, not of a whole download
# The delays between attempts are 1, 3 and 9 s. They start again whenever an attempt gets further than any before it.
ATTEMPTS_MAX, FIRST_DELAY_S, DELAY_GROWTH = 4, 1.0, 3.0
RETRY_AFTER_MAX_S = 60.0  # give up on a server whose Retry-After header asks for a longer delay
DEFAULT_SLEEP = time.sleep
RETRY_STATUSES = (408, 425, 429, 500, 502, 503, 504)  # HTTP statuses after which the request is tried again
DOWNLOADED_BYTES_BY_FILE: Counter[str] = Counter()
"""Bytes that this process has downloaded, by file."""
CAPTIVE_PORTAL_MESSAGE = "a web page instead of the file: does this network want you to log in first?"


class DownloadError(DataError):
    """A download has failed."""


class _TemporaryError(DownloadError):
    """An attempt has failed, and another may succeed after `retry_after_s` seconds."""

    def __init__(self, reason: str, retry_after_s: float = 0.0) -> None:
        super().__init__(reason)
        self.retry_after_s = retry_after_s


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
            try:
                host = urlsplit(url).hostname
                content = _fetch(url, file, part, report, pause)
                part.clear()
                return content
            except (DownloadError, web.WebError, ValueError) as error:  # ValueError: the url is malformed
                errors.append(f"{host}: {error}{web.proxy_note(url)}")
        if part.content and part.is_on_disk:
            errors.append(
                f"{_format_progress(len(part.content), file.bytes)} have arrived, and the next attempt fetches the rest"
            )
        raise DownloadError("; ".join(errors))
    finally:
        part.close()


@contextmanager
def progress_bar() -> Iterator[Progress]:
    """Show a progress bar on standard error. A log gets only its last state."""
    from rich.console import Console
    from rich.progress import BarColumn, DownloadColumn, TextColumn, TimeRemainingColumn, TransferSpeedColumn
    from rich.progress import Progress as Bar

    console = Console(stderr=True)
    name = TextColumn("{task.description}")
    columns = (name, BarColumn(), DownloadColumn(), TransferSpeedColumn(), TimeRemainingColumn())
    bar = Bar(*columns, console=console, transient=console.is_terminal)
    task = bar.add_task("", total=None)
    with ExitStack() as stack:

        def report(name: str, done: int, total: int) -> None:
            bar.update(task, description=name, completed=done, total=total)
            if not bar.live.is_started:  # only now, or a log would get an empty line before an error
                stack.enter_context(bar)
                console.show_cursor()  # Ctrl-C ends the process at once, which would leave the cursor hidden

        yield report


def _fetch(
    url: str, file: RecipeFile, part: PartialDownload, report: Progress, pause: Callable[[float], object]
) -> bytes:
    """Download a file from one URL, with retries. Raises DownloadError or WebError if that is given up."""
    import tenacity  # here, because few commands need it

    initial_bytes = furthest_bytes = len(part.content)
    last_error = _TemporaryError("")

    def attempt() -> bytes | None:
        """Return the file, or None if this attempt only got further than all before it."""
        nonlocal furthest_bytes, last_error
        try:
            return _verified_content(url, file, part, report)
        except (web.BrokenConnectionError, web.UnreachableError) as error:
            if isinstance(error, web.UnreachableError) and furthest_bytes == initial_bytes:
                raise  # this machine is probably offline
            last_error = _TemporaryError(str(error))
        except _TemporaryError as error:
            last_error = error
        if len(part.content) <= furthest_bytes:
            raise last_error
        furthest_bytes = len(part.content)
        return None

    def wait(delay_s: float) -> None:
        delay_s = max(delay_s, last_error.retry_after_s)
        state = f"at {_format_progress(len(part.content), file.bytes)}; next try in {delay_s:.0f} s"
        print(f"{file.name}: {urlsplit(url).hostname}: {last_error}, {state}{web.proxy_note(url)}", file=sys.stderr)
        pause(delay_s)

    with_retries = tenacity.Retrying(
        retry=tenacity.retry_if_exception_type(_TemporaryError),
        stop=tenacity.stop_after_attempt(ATTEMPTS_MAX),
        wait=tenacity.wait_exponential(FIRST_DELAY_S, exp_base=DELAY_GROWTH),
        sleep=wait,
    )
    try:
        while (content := with_retries(attempt)) is None:
            wait(FIRST_DELAY_S)
    except tenacity.RetryError as error:
        raise DownloadError(f"{last_error}, even after several retries") from error
    return content


def _verified_content(url: str, file: RecipeFile, part: PartialDownload, report: Progress) -> bytes:
    """Request the missing part once, and return the whole file. Raises DownloadError or WebError."""
    is_resumed = bool(part.content)
    is_complete = _receive(url, file, part, report)
    if content := recognise(part.content, file.contents):  # checks the size and the SHA-256
        return content
    if not is_complete:
        raise _TemporaryError(web.CONNECTION_BROKE)
    reason = _describe_mismatch(part.content, file)
    part.clear()
    raise (_TemporaryError if is_resumed else DownloadError)(reason)


def _receive(url: str, file: RecipeFile, part: PartialDownload, report: Progress) -> bool:
    """Append what the server sends to `part`, and return whether that was all. Raises DownloadError or WebError."""
    headers = {"Accept-Encoding": "identity"} | ({"Range": f"bytes={len(part.content)}-"} if part.content else {})
    # A server may compress a file again, or decompress it (Content-Encoding). `recognise` accepts both, so the size may
    # differ a little from the expected ones.
    max_bytes = max(file.contents)  # its keys are the expected sizes
    max_bytes += max_bytes // 1000 + 1000
    with web.request(url, headers, NETWORK_TIMEOUT_S) as response:
        if response.status_code == 416 and part.content:  # Range Not Satisfiable: we have all of the file's bytes
            return True
        if not response.is_success:
            raise _status_error(response.status_code, response.reason_phrase, response.headers.get("Retry-After", ""))
        # Without a Content-Length, a broken connection looks like the end of the file, so compare with the expected
        # size instead.
        size = int(response.headers.get("Content-Length", file.bytes))
        chunks = response.iter_raw()
        chunk = next(chunks, b"")
        if response.status_code == 206:
            content_range = re.match(r"bytes (\d+)-\d+/(\d*)", response.headers.get("Content-Range", ""), re.IGNORECASE)
            if content_range is None or int(content_range[1]) != len(part.content):
                part.clear()
                raise _TemporaryError("the server sent a different part of the file from the one requested")
            size = int(content_range[2] or file.bytes)
        else:
            if chunk.lstrip().startswith(b"<") and b"\0" not in chunk[:8]:  # a binary file may begin with "<"
                raise DownloadError(CAPTIVE_PORTAL_MESSAGE)
            part.clear()
        while chunk and len(part.content) <= max_bytes:
            DOWNLOADED_BYTES_BY_FILE[file.name] += len(chunk)
            part.append(chunk)
            report(file.name, len(part.content), file.bytes)
            chunk = next(chunks, b"")
    return bool(chunk) or len(part.content) >= size


def _status_error(status: int, phrase: str, retry_after: str) -> DownloadError:
    reason = CAPTIVE_PORTAL_MESSAGE if status == 511 else f"{status} {phrase}"
    retry_after_s = float(retry_after) if retry_after.isdecimal() else 0.0
    if status not in RETRY_STATUSES:
        return DownloadError(reason)
    if retry_after_s > RETRY_AFTER_MAX_S:
        return DownloadError(f"{reason} for {retry_after_s:.0f} s")
    return _TemporaryError(reason, retry_after_s)


def _describe_mismatch(content: bytes | bytearray, file: RecipeFile) -> str:
    if len(content) == file.bytes:
        digest = hashlib.sha256(content).hexdigest()
        return f"the server has a file of that size, but with another sha256: {digest}"
    return f"the server sent {'more' if len(content) > file.bytes else 'fewer'} bytes than the expected {file.bytes:,}"


def _format_progress(done: int, total: int) -> str:
    return f"{format_bytes(done)} of {format_bytes(total)}"
