"""Tests that the directory server conforms to openapi.json and escapes untrusted text."""

from __future__ import annotations

import json
import re
import time
from pathlib import Path
from typing import Any
from urllib.parse import urljoin

import jsonschema
import pytest
from entries import HOUR, KEY, OTHER, entry, fill, said, text
from starlette.testclient import TestClient

from gossip.apps.directory.app import OPENAPI, application
from gossip.apps.directory.entry import REMOVED, id_of
from gossip.apps.directory.page import page
from gossip.apps.directory.store import EntryStore

API = json.loads(OPENAPI.read_text())


def served(folder: Path, key: str = "") -> TestClient:
    store = EntryStore(folder)
    assert store.rescan(time.time()) == []
    return TestClient(application(store, key), base_url="http://localhost:8080")


def as_described(client: TestClient, method: str, route: str, status: int, **given: Any) -> Any:
    """Send a request, validate the response against the OpenAPI schema, and return its JSON."""
    answer = client.request(method, route.format(**given.pop("path", {})), **given)
    assert answer.status_code == status, answer.text
    described = API["paths"][route][method]
    assert set(given.get("params", {})) <= {each["name"] for each in described["parameters"]}
    schema = described["responses"][str(status)]["content"]["application/json"]["schema"]
    jsonschema.validate(answer.json(), schema | {"components": API["components"]})
    return answer.json()


def test_the_server_is_as_described(tmp_path: Path) -> None:
    """Exercises every documented route with every documented status, and nothing else."""
    now = time.time()
    fill(tmp_path, entry(now, swarm="01" * 8, members=1, memory_bytes=9 * 10**9), entry(now, swarm="02" * 8))
    client, asked = served(tmp_path), set()

    def ask(method: str, route: str, status: int, **given: Any) -> Any:
        asked.add((route, method, str(status)))
        return as_described(given.pop("via", client), method, route, status, **given)

    large, small = (id_of(KEY.public, byte * 8) for byte in ("01", "02"))
    assert {each["id"] for each in ask("get", "/list", 200)} == {large, small}
    assert ask("get", "/default", 200)["id"] == large
    assert ask("get", "/default", 200, params={"memory": "4GB", "disk": "10GB", "hours": "2"})["id"] == small
    assert "memory = '4': expected a number and a unit" in ask("get", "/default", 400, params={"memory": "4"})["error"]
    ask("get", "/default", 400, params={"hours": "nan"})
    ask("get", "/default", 404, params={"disk": "1 kB"})
    found = ask("get", "/model", 200, params={"model_id": small})
    ask("get", "/model", 404, params={"model_id": "<b>"})
    assert client.get(f"/{found['configuration']}").json() == found["experiment"]
    ask("get", "/configuration/{id}.json", 200, path={"id": small})
    ask("get", "/configuration/{id}.json", 404, path={"id": "x"})
    assert ask("post", "/list", 201, content=text(entry(now, title="New"), OTHER))["id"] == id_of(
        OTHER.public, "ab" * 8
    )
    assert "New" in [each["title"] for each in client.get("/list").json()]
    ask("post", "/list", 413, content=b"x" * 200_000)
    for refusal, content in (
        ("changed", json.dumps(said(entry(now)) | {"title": "Mine"})),
        ("forged", json.dumps(said(entry(now), OTHER) | {"id": small})),
        ("old", text(entry(now - 2 * HOUR))),
        ("unreadable", "{}"),
        ("no entry", "[]"),
    ):
        assert ask("post", "/list", 400, content=content)["error"].startswith(refusal)
    members, which = [{"address": "127.0.0.1:7701", "key": "ab" * 32}], {"model_id": small}
    ask("post", "/members", 200, params=which, json=members)
    assert ask("get", "/members", 200, params=which) == members
    assert ask("get", "/members", 200, params={"model_id": large}) == []
    ask("post", "/members", 400, params=which, json=[members[0] | {"address": "eth0;*:1"}])
    ask("post", "/members", 400, params=which, json=members * 17)
    ask("post", "/members", 413, params=which, content=b"x" * 200_000)
    for method in ("get", "post"):
        ask(method, "/members", 404, params={"model_id": "x"})
    closed = served(tmp_path, key="secret")
    for path, methods in API["paths"].items():
        for method in methods:
            ask(method, path, 401, at=closed, path={"id": small}, params={"key": "wrong"})
    assert len(ask("get", "/list", 200, at=closed, params={"key": "secret"})) == 3
    documented = {
        (route, method, status)
        for route, operations in API["paths"].items()
        for method, operation in operations.items()
        for status in operation["responses"]
    }
    assert asked == documented
    assert client.get("/openapi.json").json() == API
    assert client.get("/none").json() == {"error": "Not Found; a directory's address is that of its page"}


def test_the_page_shows_no_markup_of_others() -> None:
    """The Content-Security-Policy is a second defence, which allows only the page's own script."""
    bad = "</h2><script>alert(1)</script><img src=x onerror=alert(1)> ' \" &amp;"
    shown = page([entry(title=bad, description=f"{bad}\n{bad}")], now=entry().made)
    assert shown.count("<script") == 1 and "<img" not in shown
    assert shown.count("&lt;script&gt;alert(1)&lt;/script&gt;") == 3
    assert re.search(r"default-src 'none'; style-src 'sha256-[^']+'; script-src 'sha256-[^']+'", shown)


@pytest.mark.parametrize("count", [0, 1, 500])
def test_a_page_has_some_of_many(count: int) -> None:
    shown = page([entry(title=f"Training {number}") for number in range(count)], now=entry().made)
    assert shown.count("<article") == min(count, 200)
    assert ("and 300 more" in shown) == (count == 500)
    assert ("No run is open now" in shown) == (count == 0)


def test_a_removed_training_stays_away(tmp_path: Path) -> None:
    """Resending the earlier entry must fail, and the removal must survive a restart."""
    client, now = served(tmp_path), time.time()
    for sent, status in ((entry(now), 201), (entry(now + 1, expires=REMOVED), 201), (entry(now), 400)):
        assert client.post("/list", content=text(sent)).status_code == status
    assert client.get("/list").json() == served(tmp_path).get("/list").json() == []


def test_the_page_tells_the_speed_where_it_is_known() -> None:
    """Volunteers want to know how much traffic a run causes."""
    shown = page([entry(samples_per_s=32_000, upload_bytes_per_s=1e5)], now=entry().made)
    assert "32,000 samples a second and sends 360 MB an hour" in shown
    assert "typical member" not in page([entry()], now=entry().made)


def test_generated_clients_keep_a_path_prefix() -> None:
    """A server's url is relative to the document, and "/" where none is given."""
    (server,) = API["servers"]
    assert urljoin("https://host.example/gossip/openapi.json", server["url"]) == "https://host.example/gossip/"
