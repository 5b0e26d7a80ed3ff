"""Tests for downloads with broken connections, busy servers and proxies. All servers run on loopback."""

import gzip
import hashlib
import threading
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import numpy as np
import pytest
from loopback import closed_port

from gossip.data.download import PartialDownload, download
from gossip.data.recipes import RecipeFile
from gossip.errors import DataError

CONTENT = gzip.compress(np.random.RandomState(1).bytes(300_000), mtime=0)
RETRY_DELAYS_S = (1.0, 3.0, 9.0)
Responder = Callable[[BaseHTTPRequestHandler], None]


class Server:
    """An HTTP server that sends scripted responses, repeats the last one, and records the Range headers."""

    def __init__(self) -> None:
        self.responses: list[Responder] = []
        self.ranges: list[str | None] = []
        server = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                server.ranges.append(self.headers["Range"])
                answer = server.responses[0] if len(server.responses) == 1 else server.responses.pop(0)
                answer(self)

            def log_message(self, *_: object) -> None:
                pass

        self._http = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self._http.server_port}/data.gz"
        self._thread = threading.Thread(target=self._http.serve_forever, kwargs={"poll_interval": 0.01})
        self._thread.start()

    def close(self) -> None:
        self._http.shutdown()
        self._thread.join()
        self._http.server_close()


def send(data: bytes = CONTENT, status: int = 200, max_bytes: int | None = None, **headers: str) -> Responder:
    """Return a response with the body `data`. The connection breaks after `max_bytes` bytes."""

    def answer(handler: BaseHTTPRequestHandler) -> None:
        handler.send_response(status)
        for name, value in ({"Content-Length": str(len(data))} | headers).items():
            handler.send_header(name.replace("_", "-"), value)
        handler.end_headers()
        handler.wfile.write(data[:max_bytes])

    return answer


def send_rest(max_bytes: int | None = None) -> Responder:
    """Return a response that honours the Range header."""

    def answer(handler: BaseHTTPRequestHandler) -> None:
        start = int((handler.headers["Range"] or "bytes=0-").removeprefix("bytes=").removesuffix("-"))
        if start >= len(CONTENT):
            return send(b"", 416, Content_Range=f"bytes */{len(CONTENT)}")(handler)
        content_range = f"bytes {start}-{len(CONTENT) - 1}/{len(CONTENT)}"
        return send(CONTENT[start:], 206 if start else 200, max_bytes, Content_Range=content_range)(handler)

    return answer


@pytest.fixture
def server() -> Iterator[Server]:
    server = Server()
    yield server
    server.close()


@pytest.fixture
def refusing_url() -> str:
    """Return the URL of a reserved local port that refuses connections."""
    return f"http://127.0.0.1:{closed_port()}/data.gz"


class Downloader:
    """Downloads into one folder, and records the retry delays instead of sleeping."""

    def __init__(self, folder: Path) -> None:
        self.part = folder / ".data.gz.part"
        self.delays: list[float] = []

    def __call__(self, *urls: str, content: bytes = CONTENT) -> bytes:
        file = RecipeFile(
            role="train_images",
            name="data.gz",
            bytes=len(content),
            sha256=hashlib.sha256(content).hexdigest(),
            urls=urls,
        )
        return download(file, self.part, lambda *_: None, self.delays.append)


@pytest.fixture
def fetch(tmp_path: Path) -> Downloader:
    return Downloader(tmp_path)


def test_download_resumes_after_a_broken_connection(
    server: Server, fetch: Downloader, capsys: pytest.CaptureFixture
) -> None:
    """Retries continue as long as each makes progress, and each is reported."""
    server.responses = [send_rest(max_bytes=30_000)]
    assert fetch(server.url) == CONTENT
    assert server.ranges == [None, *(f"bytes={n}-" for n in range(30_000, len(CONTENT), 30_000))]
    assert fetch.delays == [RETRY_DELAYS_S[0]] * 10 and not fetch.part.exists()
    assert "127.0.0.1: the connection broke, at 30.0 kB of 300.1 kB; next try in 1 s" in capsys.readouterr().err


def test_download_restarts_without_range_support(server: Server, fetch: Downloader) -> None:
    """RFC 9110, 14.2: such a server answers 200 and sends the whole file."""
    server.responses = [send(max_bytes=100_000), send()]
    assert fetch(server.url) == CONTENT


def test_truncation_is_detected_without_content_length(server: Server, fetch: Downloader) -> None:
    """Some servers do not say how much they send: a broken connection then looks like the end."""

    def send_truncated(handler: BaseHTTPRequestHandler) -> None:
        handler.send_response(200)
        handler.end_headers()
        handler.wfile.write(CONTENT[:200_000])

    server.responses = [send_truncated, send_rest()]
    assert fetch(server.url) == CONTENT and server.ranges == [None, "bytes=200000-"]


@pytest.mark.parametrize("url", ["http://[::1/data.gz", "http://127.0.0.1:port/data.gz"])
def test_malformed_url_is_skipped(server: Server, fetch: Downloader, url: str) -> None:
    """A mistyped URL is not retried: the download moves on to the file's next URL."""
    server.responses = [send()]
    assert fetch(url, server.url) == CONTENT and not fetch.delays


def test_later_download_resumes_the_partial_file(server: Server, fetch: Downloader) -> None:
    """The bytes from a failed attempt stay on disk."""
    server.responses = [send_rest(max_bytes=200_000), send(b"", 404)]
    with pytest.raises(
        DataError, match=r"404 Not Found; 200\.0 kB of 300\.1 kB have arrived, and the next attempt fetches"
    ):
        fetch(server.url)
    server.responses = [send_rest()]
    assert fetch(server.url) == CONTENT and server.ranges[-1] == "bytes=200000-"


def test_stale_partial_file_is_replaced(server: Server, fetch: Downloader) -> None:
    """The partial file may belong to another file, or already have the full size."""
    server.responses = [send_rest()]
    for partial_content in (b"of another file", bytes(len(CONTENT)), CONTENT):
        fetch.part.write_bytes(partial_content)
        assert fetch(server.url) == CONTENT


def test_wrong_content_range_is_discarded(server: Server, fetch: Downloader) -> None:
    """A 206 response whose Content-Range is not the requested range must not be appended (RFC 9110, 15.3.7)."""
    wrong = send(CONTENT[5:], 206, Content_Range=f"bytes 5-{len(CONTENT) - 1}/{len(CONTENT)}")
    server.responses = [send(max_bytes=100_000), wrong, send_rest()]
    assert fetch(server.url) == CONTENT


def test_busy_server_is_retried(server: Server, fetch: Downloader) -> None:
    """The delay follows Retry-After if present, and the default back-off otherwise."""
    server.responses = [send(b"", 503), send(b"", 429, Retry_After="20"), send()]
    assert fetch(server.url) == CONTENT
    assert fetch.delays == [RETRY_DELAYS_S[0], 20.0]


def test_persistently_busy_server_is_abandoned(server: Server, fetch: Downloader) -> None:
    """The next URL is tried instead."""
    server.responses = [send(b"", 503)] * (len(RETRY_DELAYS_S) + 1) + [send()]
    assert fetch(server.url, server.url) == CONTENT
    assert fetch.delays == list(RETRY_DELAYS_S)
    server.responses = [send(b"", 503, Retry_After="3600")]
    with pytest.raises(DataError, match="503 Service Unavailable for 3600 s"):
        fetch(server.url)


def test_two_concurrent_failed_downloads_leave_no_folder(tmp_path: Path) -> None:
    parts = [PartialDownload(tmp_path / "cache" / name) for name in ("a.part", "b.part")]
    for part in parts:
        part.close()
    assert not list(tmp_path.iterdir())


def test_refused_connection_is_not_retried(server: Server, fetch: Downloader, refusing_url: str) -> None:
    """The machine is probably offline, so the error should be raised immediately."""
    with pytest.raises(DataError, match=r"^127\.0\.0\.1: Connection refused$"):
        fetch(refusing_url)
    server.responses = [send()]
    assert fetch(refusing_url, server.url) == CONTENT and not fetch.delays


@pytest.mark.parametrize("status", [200, 511])
def test_captive_portal_is_reported(server: Server, fetch: Downloader, status: int) -> None:
    """Hotel networks answer every request with a login page. The partial download is kept."""
    server.responses = [send_rest(max_bytes=200_000), send(b"\n<!DOCTYPE html><title>Welcome</title>", status)]
    with pytest.raises(DataError, match="does this network want you to log in first"):
        fetch(server.url)
    assert fetch.part.stat().st_size == 200_000


@pytest.mark.parametrize("body", [gzip.compress(CONTENT), CONTENT], ids=["zipped once more", "only said to be"])
def test_gzip_content_encoding_gives_the_same_file(server: Server, fetch: Downloader, body: bytes) -> None:
    """With "Content-Encoding: gzip", some servers compress a .gz file a second time, and some send it unchanged."""
    server.responses = [send(body, Content_Encoding="gzip")]
    assert fetch(server.url) == CONTENT


def test_gzipped_download_matches_checksum_of_uncompressed_file(server: Server, fetch: Downloader) -> None:
    """The expected size and checksum may describe the uncompressed file, while the URL serves it gzipped."""
    server.responses = [send()]
    plain = gzip.decompress(CONTENT)
    assert fetch(server.url, content=plain) == plain


def test_download_works_in_an_unwritable_folder(server: Server, tmp_path: Path) -> None:
    """The download itself needs no disk."""
    (tmp_path / "file").touch()
    fetch = Downloader(tmp_path / "file" / "folder")
    server.responses = [send_rest(max_bytes=200_000), send_rest()]
    assert fetch(server.url) == CONTENT
    server.responses = [send_rest(max_bytes=200_000), send(b"", 404)]
    with pytest.raises(DataError, match=r"404 Not Found$"):
        fetch(server.url)


@pytest.mark.parametrize("status", [403, 407, 503])
def test_errors_name_the_proxy(
    server: Server, fetch: Downloader, status: int, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture
) -> None:
    """Without the proxy's name, the user would mistake the proxy's error response for the server's."""
    proxy = server.url.split("/")[2]
    monkeypatch.setenv("http_proxy", f"http://user:hunter2@{proxy}")
    server.responses = [send(b"", status)]
    with pytest.raises(DataError, match=f"data.invalid: {status} .* the proxy {proxy} ") as error:
        fetch("http://data.invalid/data.gz")
    retries = capsys.readouterr().err
    assert (proxy in retries) == (status == 503) and "hunter2" not in f"{error.value}{retries}"


def test_all_proxy_variable_is_never_bypassed(
    server: Server, fetch: Downloader, monkeypatch: pytest.MonkeyPatch
) -> None:
    proxy = server.url.split("/")[2]
    monkeypatch.setenv("http_proxy", "")
    monkeypatch.setenv("all_proxy", f"http://{proxy}")
    server.responses = [send_rest()]
    assert fetch("http://data.invalid/data.gz") == CONTENT
    monkeypatch.setenv("all_proxy", f"socks5://127.0.0.1:{closed_port()}")
    with pytest.raises(DataError, match=r"(?i)refused.*\(from all_proxy\)"):
        fetch("http://data.invalid/data.gz")
