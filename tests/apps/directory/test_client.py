"""Tests the directory client: reading and sending entries, and its error messages.

`trainings` returns the runs that a directory lists.
"""

import contextlib
import gzip
import http.client
import threading
import time
from collections.abc import Iterator
from functools import partial
from http.server import BaseHTTPRequestHandler, HTTPServer, SimpleHTTPRequestHandler
from pathlib import Path
from urllib.parse import urlsplit

import pytest
import uvicorn
from entries import OTHER_KEY, entry, signed_bytes, write_entries

from gossip.apps.directory.app import application
from gossip.apps.directory.client import contacts, send, trainings
from gossip.apps.directory.static import write
from gossip.apps.directory.store import EntryStore
from gossip.commands.options import open_listening_socket
from gossip.errors import NetworkError, SpecError


@contextlib.contextmanager
def serve_directory(folder: Path, key: str = "") -> Iterator[str]:
    """Start a local directory server and yield its URL."""
    store = EntryStore(folder)
    store.rescan(time.time())
    server = uvicorn.Server(uvicorn.Config(application(store, key), log_level="error"))
    with open_listening_socket("127.0.0.1", 0) as server_socket:
        thread = threading.Thread(target=server.run, kwargs={"sockets": [server_socket]})
        thread.start()
        try:
            yield f"http://127.0.0.1:{server_socket.getsockname()[1]}"
        finally:
            server.should_exit = True
            thread.join()


def test_client_sends_and_lists_entries_with_a_key(tmp_path: Path) -> None:
    """The access key may be part of the URL or a separate argument."""
    write_entries(tmp_path, entry(time.time()))
    with serve_directory(tmp_path, "secret") as address:
        assert [run.title for run in trainings(f"{address}/?key=secret")] == ["Camera traps"]
        send(address, signed_bytes(entry(time.time(), title="Another"), OTHER_KEY), key="secret")
        assert {run.title for run in trainings(address, key="secret")} == {"Camera traps", "Another"}
        with pytest.raises(NetworkError, match="requires its access key"):
            trainings(address)
        with pytest.raises(NetworkError, match="old: its owner has not refreshed it"):
            send(f"{address}/?key=secret", signed_bytes(entry(0.0)))


def test_response_is_not_held_back_by_delayed_ack(tmp_path: Path) -> None:
    """Headers and body are sent separately, and the body must not wait 40 ms for the client's acknowledgement."""
    durations = []
    with serve_directory(tmp_path) as address:
        connection = http.client.HTTPConnection(urlsplit(address).netloc)
        for _ in range(20):
            started_at = time.perf_counter()
            connection.request("GET", "/list")
            assert connection.getresponse().read() == b"[]"
            durations.append(time.perf_counter() - started_at)
        connection.close()
    assert min(durations) < 0.03, durations


def test_static_site_is_readable_but_rejects_entries(tmp_path: Path) -> None:
    """The files are served by an ordinary web server."""
    now = time.time()
    write_entries(tmp_path, entry(now))
    store = EntryStore(tmp_path)
    store.rescan(now)
    write(store.entries, tmp_path / "site", now)
    with serve(HTTPServer(("127.0.0.1", 0), partial(QuietFileHandler, directory=str(tmp_path / "site")))) as address:
        for suffix in ("", "/", "/index.html"):
            assert [run.title for run in trainings(address + suffix)] == ["Camera traps"]
        with pytest.raises(NetworkError, match=r"answers 501 .*; is this a directory's address"):
            send(address, signed_bytes(entry(now)))


@contextlib.contextmanager
def serve(server: HTTPServer) -> Iterator[str]:
    """Run a web server in a thread and yield its URL."""
    with server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
            thread.join()


class QuietFileHandler(SimpleHTTPRequestHandler):
    def log_message(self, *args: object) -> None:
        """Suppress the request log."""


class RedirectingHandler(BaseHTTPRequestHandler):
    """A web server that is not a directory, and redirects every request to its home page."""

    def do_GET(self) -> None:
        self.send_response(302 if self.path != "/home" else 200)
        self.send_header("Location", "/home")
        self.end_headers()
        if self.path == "/home":
            self.wfile.write(b"<h1>Welcome</h1>")

    do_POST = do_GET

    def log_message(self, *args: object) -> None:
        """Suppress the request log."""


def test_wrong_address_gives_a_clear_error(tmp_path: Path) -> None:
    with serve(HTTPServer(("127.0.0.1", 0), RedirectingHandler)) as home:
        address = f"{home}/?key=secret"
        with pytest.raises(NetworkError, match="no list of runs") as refusal:
            trainings(address)
        assert "secret" not in str(refusal.value)
        with pytest.raises(NetworkError, match="did not accept the entry"):
            send(address, signed_bytes(entry(time.time())))
    with pytest.raises(NetworkError, match="cannot be reached"):
        trainings(address)
    with pytest.raises(SpecError, match="begins with http://"):
        trainings("localhost:8080")


def fixed_response_server(status: int, body: bytes = b"", **headers: str) -> HTTPServer:
    """Return a web server or proxy that gives the same response to every request."""

    class Handler(RedirectingHandler):
        def do_GET(self) -> None:
            self.rfile.read(int(self.headers["Content-Length"] or 0))
            self.send_response(status)
            for name, value in headers.items():
                self.send_header(name.replace("_", "-"), value)
            self.end_headers()
            self.wfile.write(body)

        do_POST = do_CONNECT = do_GET

    return HTTPServer(("127.0.0.1", 0), Handler)


GZIPPED = gzip.compress(b"[" + b" " * 1000 + b"]")


@pytest.mark.parametrize("body", [GZIPPED[:10] + b"\xff" * 20, GZIPPED[:-12], b"[]"], ids=["garbled", "cut", "plain"])
def test_damaged_response_raises_network_error(body: bytes) -> None:
    """Any other exception would crash `gossip volunteer`."""
    with (
        serve(fixed_response_server(200, body, Content_Encoding="gzip")) as address,
        pytest.raises(NetworkError, match="damaged"),
    ):
        trainings(address)


@pytest.mark.parametrize("status", [307, 308])
def test_entry_follows_a_redirect(tmp_path: Path, status: int) -> None:
    """Caddy and others redirect from http to https with 308."""
    with (
        serve_directory(tmp_path) as address,
        serve(fixed_response_server(status, Location=f"{address}/list")) as old_address,
    ):
        send(old_address, signed_bytes(entry(time.time())))
        assert [run.title for run in trainings(old_address)] == ["Camera traps"]


@pytest.mark.parametrize(("scheme", "status"), [("http", 503), ("http", 200), ("https", 407)])
def test_errors_name_the_proxy(scheme: str, status: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """The proxy is named both when it refuses and when it returns its own page."""
    with serve(fixed_response_server(status, b"<h1>Blocked</h1>")) as proxy:
        monkeypatch.setenv(f"{scheme}_proxy", proxy.replace("://", "://user:hunter2@"))
        address = f"{scheme}://directory.invalid"
        for request in (trainings, partial(send, entry=b"{}"), partial(contacts, run_id="1")):
            with pytest.raises(NetworkError) as error:
                request(address)
            assert f"the proxy {urlsplit(proxy).netloc} (from {scheme}_proxy)" in str(error.value).lower()
            assert "hunter2" not in str(error.value)


@pytest.mark.parametrize(
    "proxy", ["http://user:hunter2", "socks://user:hunter2@{}", "user:a@b:hunter2/c@{}", "user:hunter2@{}"]
)
def test_no_error_shows_the_password_of_a_proxy(proxy: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The library's own error quotes a malformed proxy address, including its password, so it must not be shown."""
    with serve(fixed_response_server(503)) as address:
        monkeypatch.setenv("http_proxy", proxy.format(urlsplit(address).netloc))
        with pytest.raises(NetworkError, match=r"(?i)http_proxy") as error:
            trainings("http://directory.invalid")
    assert "hunter2" not in str(error.value)


def test_directory_on_this_machine_needs_no_proxy(monkeypatch: pytest.MonkeyPatch) -> None:
    with serve(fixed_response_server(503)) as proxy, serve(fixed_response_server(200, b"[]")) as address:
        monkeypatch.setenv("http_proxy", proxy)
        monkeypatch.setenv("no_proxy", "")
        assert trainings(address) == trainings(address.replace("127.0.0.1", "localhost")) == []
