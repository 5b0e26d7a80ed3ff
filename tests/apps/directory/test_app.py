"""Tests that the directory server conforms to openapi.json and escapes untrusted text."""

import json
import re
import time
from pathlib import Path
from typing import Any
from urllib.parse import urljoin

import jsonschema
import pytest
from entries import HOUR, KEY, OTHER_KEY, entry, signed_bytes, signed_dict, write_entries
from starlette.testclient import TestClient

from gossip.apps.directory.app import OPENAPI, application
from gossip.apps.directory.entry import TOMBSTONE_EXPIRY, directory_entry_id
from gossip.apps.directory.page import page
from gossip.apps.directory.store import EntryStore

API = json.loads(OPENAPI.read_text())


def make_client(folder: Path, key: str = "") -> TestClient:
    store = EntryStore(folder)
    assert store.rescan(time.time()) == []
    return TestClient(application(store, key), base_url="http://localhost:8080")


def checked_request(client: TestClient, method: str, route: str, status: int, **kwargs: Any) -> Any:
    """Send a request, validate the response against the OpenAPI schema, and return its JSON."""
    response = client.request(method, route.format(**kwargs.pop("path", {})), **kwargs)
    assert response.status_code == status, response.text
    operation = API["paths"][route][method]
    assert set(kwargs.get("params", {})) <= {parameter["name"] for parameter in operation["parameters"]}
    schema = operation["responses"][str(status)]["content"]["application/json"]["schema"]
    jsonschema.validate(response.json(), schema | {"components": API["components"]})
    return response.json()


def test_server_matches_openapi_spec(tmp_path: Path) -> None:
    """Exercises every documented route with every documented status, and nothing else."""
    now = time.time()
    write_entries(tmp_path, entry(now, swarm="01" * 8, members=1, memory_bytes=9 * 10**9), entry(now, swarm="02" * 8))
    client = make_client(tmp_path)
    covered = set()

    def request(method: str, route: str, status: int, **kwargs: Any) -> Any:
        covered.add((route, method, str(status)))
        return checked_request(kwargs.pop("via", client), method, route, status, **kwargs)

    large, small = (directory_entry_id(KEY.public, byte * 8) for byte in ("01", "02"))
    assert {item["id"] for item in request("get", "/list", 200)} == {large, small}
    assert request("get", "/default", 200)["id"] == large
    assert request("get", "/default", 200, params={"memory": "4GB", "disk": "10GB", "hours": "2"})["id"] == small
    assert (
        "memory = '4': expected a number and a unit" in request("get", "/default", 400, params={"memory": "4"})["error"]
    )
    request("get", "/default", 400, params={"hours": "nan"})
    request("get", "/default", 404, params={"disk": "1 kB"})
    small_entry = request("get", "/model", 200, params={"model_id": small})
    request("get", "/model", 404, params={"model_id": "<b>"})
    assert client.get(f"/{small_entry['configuration']}").json() == small_entry["experiment"]
    request("get", "/configuration/{id}.json", 200, path={"id": small})
    request("get", "/configuration/{id}.json", 404, path={"id": "x"})
    assert request("post", "/list", 201, content=signed_bytes(entry(now, title="New"), OTHER_KEY))[
        "id"
    ] == directory_entry_id(OTHER_KEY.public, "ab" * 8)
    assert "New" in [item["title"] for item in client.get("/list").json()]
    request("post", "/list", 413, content=b"x" * 200_000)
    for refusal, content in (
        ("changed", json.dumps(signed_dict(entry(now)) | {"title": "Mine"})),
        ("forged", json.dumps(signed_dict(entry(now), OTHER_KEY) | {"id": small})),
        ("old", signed_bytes(entry(now - 2 * HOUR))),
        ("unreadable", "{}"),
        ("no entry", "[]"),
    ):
        assert request("post", "/list", 400, content=content)["error"].startswith(refusal)
    members = [{"address": "127.0.0.1:7701", "key": "ab" * 32}]
    query = {"model_id": small}
    request("post", "/members", 200, params=query, json=members)
    assert request("get", "/members", 200, params=query) == members
    assert request("get", "/members", 200, params={"model_id": large}) == []
    request("post", "/members", 400, params=query, json=[members[0] | {"address": "eth0;*:1"}])
    # 17 is one more than the maximum number of addresses per run.
    request("post", "/members", 400, params=query, json=members * 17)
    request("post", "/members", 413, params=query, content=b"x" * 200_000)
    for method in ("get", "post"):
        request(method, "/members", 404, params={"model_id": "x"})
    private_client = make_client(tmp_path, key="secret")
    for path, methods in API["paths"].items():
        for method in methods:
            request(method, path, 401, via=private_client, path={"id": small}, params={"key": "wrong"})
    assert len(request("get", "/list", 200, via=private_client, params={"key": "secret"})) == 3
    documented = {
        (route, method, status)
        for route, operations in API["paths"].items()
        for method, operation in operations.items()
        for status in operation["responses"]
    }
    assert covered == documented
    assert client.get("/openapi.json").json() == API
    assert client.get("/none").json() == {"error": "Not Found; a directory's address is that of its page"}


def test_page_escapes_untrusted_text() -> None:
    """The Content-Security-Policy is a second defence, which allows only the page's own script."""
    markup = "</h2><script>alert(1)</script><img src=x onerror=alert(1)> ' \" &amp;"
    html = page([entry(title=markup, description=f"{markup}\n{markup}")], now=entry().made)
    assert html.count("<script") == 1 and "<img" not in html
    assert html.count("&lt;script&gt;alert(1)&lt;/script&gt;") == 3
    assert re.search(r"default-src 'none'; style-src 'sha256-[^']+'; script-src 'sha256-[^']+'", html)


@pytest.mark.parametrize("count", [0, 1, 500])
def test_page_lists_at_most_200_runs(count: int) -> None:
    html = page([entry(title=f"Training {number}") for number in range(count)], now=entry().made)
    assert html.count("<article") == min(count, 200)
    assert ("and 300 more" in html) == (count == 500)
    assert ("No run is open now" in html) == (count == 0)


def test_removed_entry_cannot_be_replayed(tmp_path: Path) -> None:
    """Resending the earlier entry must fail, and the removal must survive a restart."""
    client = make_client(tmp_path)
    now = time.time()
    for submitted_entry, status in (
        (entry(now), 201),
        (entry(now + 1, expires=TOMBSTONE_EXPIRY), 201),
        (entry(now), 400),
    ):
        assert client.post("/list", content=signed_bytes(submitted_entry)).status_code == status
    assert client.get("/list").json() == make_client(tmp_path).get("/list").json() == []


def test_page_shows_speed_and_traffic_if_known() -> None:
    """Volunteers want to know how much traffic a run causes."""
    html = page([entry(samples_per_s=32_000, upload_bytes_per_s=1e5)], now=entry().made)
    assert "32,000 samples a second and sends 360.0 MB an hour" in html
    assert "typical member" not in page([entry()], now=entry().made)


def test_generated_clients_keep_a_path_prefix() -> None:
    """The OpenAPI server URL must be relative. Its default, "/", would drop a reverse proxy's path prefix."""
    (server,) = API["servers"]
    assert urljoin("https://host.example/gossip/openapi.json", server["url"]) == "https://host.example/gossip/"
