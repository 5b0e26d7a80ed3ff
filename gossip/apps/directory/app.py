"""The directory's web server. It serves the list of runs as JSON and HTML, and accepts entries from owners.

openapi.json, beside this file, describes the requests and responses.
"""

import contextlib
import gzip
import hmac
import math
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
from starlette.applications import Starlette
from starlette.concurrency import run_in_threadpool
from starlette.exceptions import HTTPException
from starlette.middleware import Middleware
from starlette.middleware.base import BaseHTTPMiddleware, RequestResponseEndpoint
from starlette.requests import Request
from starlette.responses import HTMLResponse, Response
from starlette.routing import Route

from gossip.apps.directory.choosing import DEFAULT_HELP_HOURS, best_run_to_help
from gossip.apps.directory.contacts import Contacts, read_contacts
from gossip.apps.directory.entry import ENTRY_BYTES_MAX
from gossip.apps.directory.page import page
from gossip.apps.directory.static import extract_experiment
from gossip.apps.directory.store import Entries, EntryStore, open_entries_json
from gossip.errors import GossipError, SpecError
from gossip.util.strict_json import strict_json
from gossip.util.units import parse_byte_size

OPENAPI = Path(__file__).with_name("openapi.json")
SNAPSHOT_MAX_AGE_S = 60.0  # entries expire, so the list is rebuilt this often even without changes
# Rebuilding takes a second for 10,000 entries, which change constantly. Rebuilds that take longer than QUICK_REBUILD_S
# are therefore throttled to at most REBUILD_TIME_SHARE of the time.
QUICK_REBUILD_S = 0.2
REBUILD_TIME_SHARE = 0.05
HOURS_MAX = 1e6
HEADERS = {"Cache-Control": "no-cache", "Referrer-Policy": "no-referrer", "X-Content-Type-Options": "nosniff"}


class Snapshot(NamedTuple):
    """The cached list of open runs as JSON, gzipped JSON and HTML."""

    entries: Entries  # the entries that it was built from
    built_at: float
    min_age_s: float  # minimum age before a change of entries causes a rebuild
    text: bytes
    gzipped: bytes
    page: str


class Directory:
    """The directory's request handlers, which serve the store's entries from memory."""

    def __init__(self, store: EntryStore) -> None:
        self._store = store
        self._lock = threading.Lock()
        self._snapshot: Snapshot | None = None
        self._contacts = Contacts()
        self.routes = [
            Route("/", self._page),
            Route("/list", self._add, methods=["POST"]),
            Route("/list", self._list),
            Route("/default", self._default),
            Route("/model", self._model),
            Route("/members", self._members, methods=["GET", "POST"]),
            Route("/configuration/{id}.json", self._configuration),
            Route("/openapi.json", self._openapi),
        ]

    async def _page(self, request: Request) -> Response:
        return HTMLResponse((await run_in_threadpool(self._current_snapshot)).page)

    async def _list(self, request: Request) -> Response:
        snapshot = await run_in_threadpool(self._current_snapshot)
        if "gzip" in request.headers.get("accept-encoding", ""):
            return _json(snapshot.gzipped, headers={"Content-Encoding": "gzip", "Vary": "Accept-Encoding"})
        return _json(snapshot.text, headers={"Vary": "Accept-Encoding"})

    def _current_snapshot(self) -> Snapshot:
        with self._lock:
            entries = self._store.entries
            now = time.time()
            cached = self._snapshot
            if cached is not None and 0 <= now - cached.built_at < (
                cached.min_age_s if entries is not cached.entries else SNAPSHOT_MAX_AGE_S
            ):
                return cached
            started_at = time.perf_counter()
            text = open_entries_json(entries, now)
            gzipped = gzip.compress(text, compresslevel=1)
            html = page([signed_entry.entry for signed_entry in entries.values()], now)
            min_age_s = max(0.0, time.perf_counter() - started_at - QUICK_REBUILD_S) / REBUILD_TIME_SHARE
            self._snapshot = Snapshot(entries, now, min_age_s, text, gzipped, html)
            return self._snapshot

    async def _add(self, request: Request) -> Response:
        """Store an entry that its owner has sent."""
        content = await _body(request, "one entry")
        try:
            document = msgspec.json.decode(content, type=dict)
        except (ValueError, RecursionError) as error:
            raise HTTPException(400, f"no entry could be read: {error}") from error
        entry = await run_in_threadpool(self._store.add, document, time.time())
        return _json({"id": entry.id, "expires": entry.expires}, 201)

    async def _default(self, request: Request) -> Response:
        """Return the run that a machine with the given resources would help most."""
        memory = _parameter(request, "memory", parse_byte_size, math.inf)
        disk = _parameter(request, "disk", parse_byte_size, math.inf)
        hours = _parameter(request, "hours", _hours, DEFAULT_HELP_HOURS)
        entries = self._store.entries
        best_entry = best_run_to_help(
            (signed_entry.entry for signed_entry in entries.values()), time.time(), memory, disk, hours
        )
        if best_entry is None:
            raise HTTPException(404, "no open run here that such a machine could help; see /list for all")
        return _json(entries[best_entry.id].text)

    async def _model(self, request: Request) -> Response:
        """Return the entry of the run whose id is `model_id`."""
        return _json(self._entry_json(request.query_params.get("model_id", "")))

    async def _members(self, request: Request) -> Response:
        """Return the current addresses of a run's members. Members report them with POST."""
        name = request.query_params.get("model_id", "")
        self._entry_json(name)  # raises 404 for an unknown run
        if request.method == "POST":
            try:
                self._contacts.add(name, read_contacts(await _body(request, "some members")), time.perf_counter())
            except ValueError as error:
                raise HTTPException(400, f"no list of members: {error}") from error
        return _json(msgspec.json.encode(self._contacts.for_run(name, time.perf_counter())))

    async def _configuration(self, request: Request) -> Response:
        return _json(extract_experiment(self._entry_json(request.path_params["id"])))

    def _entry_json(self, name: str) -> bytes:
        signed_entry = self._store.entries.get(name)
        if signed_entry is None or signed_entry.entry.expires <= time.time():
            raise HTTPException(404, f"{name[:40]!r}: no open run has this id; expected model_id=ID, from /list")
        return signed_entry.text

    async def _openapi(self, request: Request) -> Response:
        return _json(OPENAPI.read_bytes())


async def _body(request: Request, expected: str) -> bytes:
    content = bytearray()
    async for part in request.stream():
        content += part
        if len(content) > ENTRY_BYTES_MAX:
            raise HTTPException(413, f"more than {ENTRY_BYTES_MAX:,} bytes; expected {expected}")
    return bytes(content)


def _parameter(request: Request, name: str, reader: Callable[[str], float], default: float) -> float:
    try:
        return reader(text) if (text := request.query_params.get(name)) else default
    except SpecError as error:
        raise HTTPException(400, f"{name} = {error}") from error


def _hours(text: str) -> float:
    with contextlib.suppress(ValueError):
        if 0 < float(text) <= HOURS_MAX:
            return float(text)
    raise SpecError(f"{text!r}: expected a number of hours above 0, such as 2")


def _json(body: bytes | dict[str, Any], status: int = 200, headers: dict[str, str] | None = None) -> Response:
    content = body if isinstance(body, bytes) else strict_json(body)
    return Response(content, status, headers, "application/json")


async def _error_response(request: Request, error: Exception) -> Response:
    """Convert an exception into a JSON error response."""
    if isinstance(error, HTTPException):
        advice = "; a directory's address is that of its page" if error.detail == "Not Found" else ""
        return _json({"error": error.detail + advice}, error.status_code)
    return _json({"error": str(error)}, 400)


def application(store: EntryStore, key: str = "") -> Starlette:
    """Build the directory's ASGI application. If `key` is not empty, every request must pass it as ?key=."""

    async def require_key(request: Request, call_next: RequestResponseEndpoint) -> Response:
        if hmac.compare_digest(request.query_params.get("key", "").encode(), key.encode()) or not key:
            response = await call_next(request)
        else:
            response = _json({"error": "this directory requires its access key: ADDRESS?key=..."}, 401)
        response.headers.update(HEADERS)
        return response

    return Starlette(
        routes=Directory(store).routes,
        middleware=[Middleware(BaseHTTPMiddleware, dispatch=require_key)],
        exception_handlers={HTTPException: _error_response, GossipError: _error_response},
    )
