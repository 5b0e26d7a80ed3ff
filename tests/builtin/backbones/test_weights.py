"""Tests loading weights from folders, caches and a fake Hugging Face hub on localhost."""

import hashlib
import os
import shutil
import socket
import ssl
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from huggingface_hub import close_session, constants, file_download
from huggingface_hub.utils import _http
from loopback import closed_port
from tiny_backbone import MATRIX, TINY, WEIGHTS, write_photos

import gossip
from gossip.builtin.backbones import weights
from gossip.builtin.backbones.catalog import BACKBONES
from gossip.builtin.backbones.weights import WeightsError
from gossip.data import download
from gossip.errors import SpecError

PINNED_PATH = f"/tests/tiny/resolve/{TINY.revision}/model.safetensors"
MAIN_BRANCH_PATH = "/tests/tiny/resolve/main/model.safetensors"
ALTERED_WEIGHTS = WEIGHTS[:-1] + bytes([WEIGHTS[-1] ^ 1])
REPOSITORY = "models--tests--tiny"


class FakeHub:
    """Serves `files`: bytes are content, a string is a redirect, and an int is an HTTP status.

    A response ends early at the byte `disconnect_at`, if that is set.
    """

    def __init__(self) -> None:
        self.files: dict[str, bytes | str | int] = {PINNED_PATH: WEIGHTS}
        self.headers = {"X-Repo-Commit": TINY.revision, "ETag": TINY.sha256, "RateLimit": '"resolvers";r=0;t=240'}
        self.disconnect_at: int | None = None
        self.before_answer: Callable[[], object] = lambda: None
        self.on_client_sleep: Callable[[float], object] = lambda seconds: None  # called in place of the client's sleep
        self.requests: list[tuple[str, int]] = []  # path and first byte of each GET
        self.tokens: set[str | None] = set()
        fake_hub = self

        class Handler(BaseHTTPRequestHandler):
            def do_HEAD(self, first: int = 0) -> bytes:
                fake_hub.tokens.add(self.headers["Authorization"])
                file = fake_hub.files.get(self.path, 404)
                headers = dict(fake_hub.headers)
                body = b""
                if isinstance(file, int):
                    self.send_response(file)
                elif isinstance(file, str):
                    self.send_response(302)
                    headers |= {"Location": file, "X-Linked-Size": str(TINY.bytes)}
                else:
                    self.send_response(206 if first else 200)
                    headers["Content-Length"] = str(len(file) - first)
                    headers["Content-Range"] = f"bytes {first}-{len(file) - 1}/{len(file)}"
                    body = file[first : fake_hub.disconnect_at]
                for header in headers.items():
                    self.send_header(*header)
                self.end_headers()
                return body

            def do_GET(self) -> None:
                first = int((self.headers["Range"] or "0").removeprefix("bytes=").removesuffix("-"))
                fake_hub.requests.append((self.path, first))
                fake_hub.before_answer()
                self.wfile.write(self.do_HEAD(first))

            def log_message(self, *_: object) -> None:
                pass

        self.http = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.http.server_port}"


def only_loopback(host: str, port: int, *_: object, **__: object) -> list[tuple]:
    assert host in ("127.0.0.1", "localhost"), f"a request for {host} did not go to the fake hub"
    return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", ("127.0.0.1", port))]


@pytest.fixture(autouse=True)
def server(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[FakeHub]:
    """Start a fake hub, and point the environment to it and to empty caches."""
    for name in [*os.environ]:
        if name.startswith(("HF_", "TRANSFORMERS_", "XDG_", "SSL_")) or name.lower().endswith("_proxy"):
            monkeypatch.delenv(name)
    server = FakeHub()
    monkeypatch.setenv("HF_ENDPOINT", f"{server.url}/")
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("USERPROFILE", str(tmp_path))
    monkeypatch.setenv("GOSSIP_CACHE", str(tmp_path / "cache"))
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "tmp"))
    clock = SimpleNamespace(**vars(time) | {"sleep": lambda seconds: server.on_client_sleep(seconds)})
    for module in (_http, file_download):
        monkeypatch.setattr(module, "time", clock)
    monkeypatch.setattr(socket, "getaddrinfo", only_loopback)
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "hub cache"))
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
    monkeypatch.setattr(constants, "DOWNLOAD_CHUNK_SIZE", 100)
    close_session()  # an HTTP session caches the proxy settings from when it was created
    monkeypatch.setattr(weights, "_UNCACHED_FILES", {})
    monkeypatch.setitem(BACKBONES, TINY.name, TINY)
    monkeypatch.chdir(tmp_path)
    thread = threading.Thread(target=server.http.serve_forever, kwargs={"poll_interval": 0.002})
    thread.start()
    yield server
    close_session()
    server.http.shutdown()
    thread.join()
    server.http.server_close()


def write_file(path: Path | str, content: bytes = WEIGHTS) -> Path:
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Path(path).write_bytes(content)
    return Path(path).absolute()


def fetch_error() -> str:
    with pytest.raises(WeightsError) as caught:
        weights.fetch(TINY)
    assert "weights of tiny" in str(caught.value) and "recipe" not in str(caught.value)
    return str(caught.value)


@contextmanager
def file_size_limit(size: int) -> Iterator[None]:
    """Make writes fail as at a disk quota, although there is free space. Python ignores SIGXFSZ."""
    resource = pytest.importorskip("resource", reason="needs POSIX")
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (size, limits[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)


# -- Downloads ------------------------------------------------------------------------------------------------


def test_weights_are_downloaded_once(server: FakeHub, capsys: pytest.CaptureFixture) -> None:
    write_file(weights.cache_file(TINY).with_name(f"{weights.DOWNLOAD_PREFIX}killed") / "part", WEIGHTS[:100])
    assert not weights.is_available_locally(TINY)
    path = weights.fetch(TINY)
    assert weights.is_available_locally(TINY) and weights.fetch(TINY) == path and path.read_bytes() == WEIGHTS
    assert server.requests == [(PINNED_PATH, 0)] and [*path.parent.iterdir()] == [path]
    assert capsys.readouterr().err.startswith("downloading the weights of tiny")


def test_huggingface_hub_is_imported_only_for_a_download() -> None:
    program = "import sys, gossip.builtin.backbones.weights; sys.exit('huggingface_hub' in sys.modules)"
    subprocess.run([sys.executable, "-c", program], check=True)


@pytest.mark.parametrize("token", ["", "hf_given"])
def test_only_a_token_in_the_environment_is_sent(server: FakeHub, token: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "HF_TOKEN_PATH", str(write_file("token", b"hf_stored")))
    monkeypatch.setattr(constants, "HF_HUB_DISABLE_XET", False)
    monkeypatch.setenv("HF_TOKEN", token)
    weights.fetch(TINY)
    assert server.tokens == {f"Bearer {token}" if token else None}
    assert not constants.HF_HUB_DISABLE_XET, "huggingface_hub's settings must be restored after the download"


def test_download_is_retried_after_rate_limit_resets(server: FakeHub) -> None:
    server.files[PINNED_PATH] = 429
    server.on_client_sleep = lambda seconds: seconds >= 240 and server.files.update({PINNED_PATH: WEIGHTS})
    assert weights.fetch(TINY).read_bytes() == WEIGHTS


@pytest.mark.parametrize(
    ("status", "message"),
    [(429, "limits the rate.*five minutes"), (503, "503.*later"), (404, "404"), (401, "HF_TOKEN"), (511, "log in")],
)
def test_failed_download_raises_instead_of_falling_back(
    server: FakeHub, status: int, message: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The error suggests raw pixels or a cached backbone, but neither is chosen automatically."""
    for name in BACKBONES.keys() - {"tiny"}:
        monkeypatch.delitem(BACKBONES, name)
    monkeypatch.setitem(
        BACKBONES, "other", replace(TINY, name="other", sha256=hashlib.sha256(ALTERED_WEIGHTS).hexdigest())
    )
    write_file(weights.cache_file(BACKBONES["other"]), ALTERED_WEIGHTS)
    server.files = {PINNED_PATH: status}
    with pytest.raises(WeightsError, match=f"{message}.*--backbone other is here already; --backbone none"):
        gossip.experiment(write_photos(Path("photos")))


def test_error_names_blocked_redirect_host(server: FakeHub) -> None:
    server.files = {PINNED_PATH: f"http://localhost:{closed_port()}/file"}
    error = fetch_error()
    assert "localhost, to which 127.0.0.1 redirects, cannot be reached" in error and "allow localhost in" in error


@pytest.mark.skipif(not shutil.which("openssl"), reason="needs a POSIX system with openssl")
def test_untrusted_certificate_is_reported_and_the_advice_fixes_it(
    server: FakeHub, monkeypatch: pytest.MonkeyPatch
) -> None:
    command = "openssl req -x509 -newkey rsa:2048 -nodes -keyout key -out cert -subj /CN=hub -addext subjectAltName=IP:"
    subprocess.run(f"{command}127.0.0.1".split(), check=True, capture_output=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain("cert", "key")
    server.http.get_request = lambda: (context.wrap_socket(server.http.socket.accept()[0], server_side=True), "")
    monkeypatch.setenv("HF_ENDPOINT", server.url.replace("http", "https"))
    error = fetch_error()
    assert "has a certificate that this machine does not trust" in error
    assert "set SSL_CERT_FILE" in error
    monkeypatch.setenv("SSL_CERT_FILE", "cert")
    close_session()
    assert weights.fetch(TINY).read_bytes() == WEIGHTS


def test_progress_bar_keeps_cursor_visible(capsys: pytest.CaptureFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    """Ctrl-C ends the process without cleanup, so a hidden terminal cursor would stay hidden."""
    monkeypatch.setenv("FORCE_COLOR", "1")
    monkeypatch.setenv("TERM", "xterm")
    with download.progress_bar() as report:
        report("tiny", 1_000_000, 2_000_000)
        output = capsys.readouterr().err
    # The last "show cursor" escape sequence must come after the last "hide cursor" sequence.
    assert output.rfind("\x1b[?25h") > output.rfind("\x1b[?25l")
    assert "1.0/2.0 MB" in output + capsys.readouterr().err


def test_tensors_are_aligned_after_a_header_of_any_length() -> None:
    assert (len(WEIGHTS) - MATRIX.nbytes) % 4, "the test needs a header length that misaligns the data"
    matrix = weights.tensors(TINY)["matrix"]
    assert np.array_equal(matrix, MATRIX) and matrix.flags.aligned and not matrix.flags.writeable


def test_a_broken_download_is_resumed_through_a_redirect(server: FakeHub) -> None:
    server.files = {PINNED_PATH: "/cdn", "/cdn": WEIGHTS}
    server.disconnect_at = 500
    assert "broke off" in fetch_error()
    server.requests = []
    server.on_client_sleep = lambda seconds: setattr(server, "disconnect_at", None)
    assert weights.fetch(TINY).read_bytes() == WEIGHTS
    assert server.requests == [("/cdn", 0), ("/cdn", 500)]


@pytest.mark.parametrize("path", [PINNED_PATH, MAIN_BRANCH_PATH])
@pytest.mark.parametrize(
    "content", [ALTERED_WEIGHTS, WEIGHTS[:-9], WEIGHTS + b"more"], ids=["altered", "short", "long"]
)
def test_corrupt_download_is_refused_and_deleted(server: FakeHub, path: str, content: bytes) -> None:
    server.files = {path: content}
    error = fetch_error()
    assert "truncated or altered" in error
    assert not [*weights.cache_file(TINY).parent.iterdir()]


def test_a_mirror_may_have_only_the_main_branch(server: FakeHub, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HF_ENDPOINT", f"{server.url}/mirror")
    server.files = {f"/mirror{MAIN_BRANCH_PATH}": WEIGHTS}
    assert weights.fetch(TINY).read_bytes() == WEIGHTS


def test_a_login_page_is_recognised(server: FakeHub) -> None:
    server.files = {PINNED_PATH: b"<html>"}
    server.headers = {}
    assert "log in to this network" in fetch_error()


@pytest.mark.parametrize("proxy", ["socks5://me:secret@{}", "socks://me:secret@{}", "http://me:secret/@{}"])
def test_a_bad_proxy_is_not_bypassed(server: FakeHub, proxy: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ALL_PROXY", proxy.format(f"127.0.0.1:{closed_port()}"))
    error = fetch_error().partition(", or download")[0]
    names_proxy = proxy.startswith("socks5")
    assert ("(from ALL_PROXY)" if names_proxy else "proxy variable is malformed") in error
    assert "Missing dependencies" not in error
    assert "secret" not in error and not server.requests


@pytest.mark.parametrize("name", ["http_proxy", "ALL_PROXY"])
def test_a_proxy_is_used(server: FakeHub, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Our server is the proxy, so the hub's name is never looked up."""
    monkeypatch.setenv("HF_ENDPOINT", "http://hub.invalid")
    monkeypatch.setenv(name, server.url)
    assert "went through the proxy 127.0.0.1" in fetch_error()
    server.files = {f"http://hub.invalid{PINNED_PATH}": WEIGHTS}
    assert weights.fetch(TINY).read_bytes() == WEIGHTS


@pytest.mark.parametrize("name", ["HF_HUB_ETAG_TIMEOUT", "HF_HUB_DOWNLOAD_TIMEOUT"])
def test_timeout_of_years_downloads(name: str, server: FakeHub, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, name, 10**9)
    assert weights.fetch(TINY).read_bytes() == WEIGHTS
    assert getattr(constants, name) == 10**9


@pytest.mark.parametrize("is_silent", [False, True])
def test_unreachable_hub_fails_quickly_and_manual_copy_works(
    is_silent: bool, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture
) -> None:
    """The hub's port either refuses connections or never responds."""
    for name in ("HF_HUB_ETAG_TIMEOUT", "HF_HUB_DOWNLOAD_TIMEOUT"):
        monkeypatch.setattr(constants, name, 0.2)
    with socket.socket() as port:
        port.bind(("127.0.0.1", 0))
        if is_silent:
            port.listen()
        monkeypatch.setenv("HF_ENDPOINT", f"http://127.0.0.1:{port.getsockname()[1]}")
        error = fetch_error()
        assert "127.0.0.1 cannot be reached" in error
        assert not capsys.readouterr().err
        copy = write_file(Path(error.partition("copy it into ")[2].partition(" (gossip")[0], "model.safetensors"))
        assert weights.is_available_locally(TINY) and weights.fetch(TINY) == copy


@pytest.mark.parametrize("name", ["HF_HUB_OFFLINE", "TRANSFORMERS_OFFLINE"])
def test_offline_variables_prevent_download(server: FakeHub, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for value in ("1", "on", "Yes", "TRUE"):
        monkeypatch.setenv(name, value)
        error = fetch_error()
        assert f"{name} is set" in error and not server.requests
    monkeypatch.setenv(name, "0")
    assert weights.fetch(TINY).read_bytes() == WEIGHTS


@pytest.mark.parametrize("text", ["127.0.0.1", "http://", "http://127.0.0.1:99999", "http://me:secret@127.0.0.1"])
def test_malformed_endpoint_is_reported(text: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HF_ENDPOINT", text)
    error = fetch_error()
    assert "HF_ENDPOINT is malformed" in error and "secret" not in error


def test_concurrent_fetches_download_once(server: FakeHub) -> None:
    """Threads can replace processes here, because flock also excludes other descriptors of the same process."""
    server.before_answer = lambda: time.sleep(0.05)
    with ThreadPoolExecutor(3) as pool:
        assert set(pool.map(weights.fetch, [TINY] * 3)) == {weights.cache_file(TINY)}
    assert server.requests == [(PINNED_PATH, 0)]


# -- Caches ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("content", [ALTERED_WEIGHTS, WEIGHTS[:100]], ids=["altered", "short"])
def test_damaged_cache_file_is_reported_offline_and_replaced_online(
    content: bytes, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture
) -> None:
    path = write_file(weights.cache_file(TINY), content)
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    assert f"{path} are damaged" in fetch_error()
    monkeypatch.delenv("HF_HUB_OFFLINE")
    assert weights.fetch(TINY) == path and path.read_bytes() == WEIGHTS
    assert f"{path} is damaged" in capsys.readouterr().err


@pytest.mark.parametrize("commit", [TINY.revision, "newer"], ids=["pinned", "main"])
def test_a_hugging_face_cache_is_used(server: FakeHub, commit: str) -> None:
    write_file(f"hub cache/{REPOSITORY}/refs/main", b"newer")
    write_file(f"hub cache/{REPOSITORY}/snapshots/newer/model.safetensors", ALTERED_WEIGHTS)
    path = write_file(f"hub cache/{REPOSITORY}/snapshots/{commit}/model.safetensors")
    assert weights.is_available_locally(TINY) and weights.fetch(TINY) == path and not server.requests


def test_unwritable_cache_falls_back_to_temporary_folder(
    server: FakeHub, tmp_path: Path, capsys: pytest.CaptureFixture
) -> None:
    write_file("cache", b"a file, because root can write to any folder")
    assert weights.fetch(TINY).is_relative_to(tmp_path / "tmp") and "GOSSIP_CACHE" in capsys.readouterr().err
    assert weights.fetch(TINY).read_bytes() == WEIGHTS and len(server.requests) == 1


def test_a_full_disk_is_noticed_before_the_download(server: FakeHub, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(total=10**9, free=100))
    error = fetch_error()
    assert "No space left" in error and not server.requests


def test_full_disk_during_download_is_reported(server: FakeHub, capsys: pytest.CaptureFixture) -> None:
    with file_size_limit(600):
        error = fetch_error()
    assert "cannot be written" in error
    assert weights.fetch(TINY).read_bytes() == WEIGHTS


# -- Names and folders ----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("file", "text"),
    [
        ("copy/model.safetensors", "~/copy"),
        ("copy/renamed.safetensors", "copy/"),
        ("download (1)", "download (1)"),
        (f"hub/{REPOSITORY}/snapshots/abc/model.safetensors", f"hub/{REPOSITORY}"),
        (f"hub/{REPOSITORY}/snapshots/abc/model.safetensors", "hub"),
        ("tiny/model.safetensors", "tiny"),
    ],
)
def test_a_local_copy_is_found_by_name_afterwards(server: FakeHub, file: str, text: str) -> None:
    path = write_file(file)
    assert weights.resolve_backbone(text) == TINY
    path.unlink()
    assert weights.fetch(TINY).read_bytes() == WEIGHTS and not server.requests


def test_a_local_copy_works_on_a_full_disk(server: FakeHub) -> None:
    path = write_file("copy/model.safetensors")
    with file_size_limit(0):
        backbone = weights.resolve_backbone("copy")
    assert backbone == TINY and weights.fetch(TINY) == path and not server.requests


def test_backbone_name_takes_precedence_over_unrelated_folder() -> None:
    write_file("tiny/model.safetensors", b"the result of a run")
    write_file("none/model.safetensors")
    assert (
        weights.resolve_backbone("tiny") == weights.resolve_backbone("Tests/Tiny") == TINY
        and weights.resolve_backbone("None") is None
    )


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("model.safetensors", b"version https://git-lfs.github.com/spec/v1\n", "git lfs pull"),
        ("model.safetensors", ALTERED_WEIGHTS, "another checksum"),
        ("model.safetensors", WEIGHTS[:100], r"\(100 bytes\) is incomplete"),
        ("pytorch_model.bin", b"", "no weights found"),
    ],
    ids=["pointer", "altered", "short", "none"],
)
def test_error_says_why_a_folder_has_no_valid_weights(name: str, content: bytes, message: str) -> None:
    write_file(f"copy/{name}", content)
    with pytest.raises(SpecError, match=message):
        weights.resolve_backbone("copy")


@pytest.mark.parametrize(
    "text", ["", "nowhere", "~nobody-at-all/x", "a\0b", "x" * 5000], ids=lambda text: repr(text[:9])
)
def test_unknown_name_or_path_raises_spec_error(text: str) -> None:
    write_file("model.safetensors")
    with pytest.raises(SpecError, match="no such backbone or folder"):
        weights.resolve_backbone(text)


def test_a_huge_file_is_not_read(monkeypatch: pytest.MonkeyPatch) -> None:
    os.truncate(write_file("copy/model.safetensors"), 1 << 28)
    monkeypatch.delattr(hashlib, "sha256")
    monkeypatch.delattr(Path, "read_bytes")
    with pytest.raises(SpecError, match="268,435,456 bytes"):
        weights.resolve_backbone("copy")
