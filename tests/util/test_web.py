"""Tests HTTPS requests. Proxies and redirects are tested with downloads and with the directory's client."""

import shutil
import ssl
import subprocess
import threading
from collections.abc import Iterator
from functools import partial
from http.server import HTTPServer, SimpleHTTPRequestHandler
from pathlib import Path

import pytest

from gossip.util import web


class Handler(SimpleHTTPRequestHandler):
    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        self.send_response(307)
        self.send_header("Location", "http://127.0.0.1:1/")
        self.end_headers()


@pytest.fixture
def https_url(tmp_path: Path) -> Iterator[str]:
    """A server whose self-signed certificate is tmp_path/cert."""
    if shutil.which("openssl") is None:
        pytest.skip("needs openssl")
    command = (
        "openssl req -x509 -newkey rsa:2048 -nodes -keyout key -out cert -subj /CN=test -addext subjectAltName=IP:"
    )
    subprocess.run(f"{command}127.0.0.1".split(), cwd=tmp_path, check=True, capture_output=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "cert", tmp_path / "key")
    with HTTPServer(("127.0.0.1", 0), partial(Handler, directory=tmp_path)) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield f"https://127.0.0.1:{server.server_port}/"
        server.shutdown()


def test_unknown_certificate_is_refused_and_the_advice_fixes_it(
    https_url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def status() -> int:
        with web.request(https_url, {}, 30) as response:
            return response.status_code

    with pytest.raises(web.WebError, match=r"not trusted on this machine .* set SSL_CERT_FILE"):
        status()
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "mistyped"))
    with pytest.raises(web.WebError, match=r"cannot be read .* check SSL_CERT_FILE"):
        status()
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "cert"))
    assert status() == 200


def test_body_is_not_sent_again_without_https(https_url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A directory's entry holds a ticket."""
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "cert"))
    with pytest.raises(web.WebError, match="address without https"), web.request(https_url, {}, 30, b"ticket"):
        pass
