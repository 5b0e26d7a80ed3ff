"""Tests that the dashboard and the directory server keep their released HTTP routes and JSON keys.

The dashboard is also called the board. Each test runs in a copy of the files that the git commit `release` wrote.
"""

import json
from pathlib import Path

import pytest

from tests.released.comparing import assert_keys
from tests.released.readers import board_client, output, read_json, time_of_publication
from tests.released.waiting import wait_until

testclient = pytest.importorskip("starlette.testclient")
pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("released"), pytest.mark.usefixtures("files")]


@pytest.mark.parametrize("release", ["8b88276"])
def test_dashboard_keeps_its_routes(monkeypatch: pytest.MonkeyPatch) -> None:
    # Pretend that a scheduler is running, so that no real scheduler starts.
    monkeypatch.setattr("gossip.apps.queue.scheduler.is_running", lambda: True)
    Path("runs/finished/output.log").write_text("a line\n")
    # Add an evaluation event, because the stored node was stopped before it made one.
    with Path("runs/stopped/events.jsonl").open("r+") as log:
        last = json.loads(log.readlines()[-1])
        print(json.dumps(last | {"event": "evaluated", "held_out_loss": 1.0, "step": last["steps"]}), file=log)
    board = board_client()
    runs = ("finished", "stopped")
    for route in ("/api/runs", "/api/run", "/api/compare", "/api/log", "/api/model", "/api/queue"):
        replies = [board.get(route, params={"id": run, "ids": run}).raise_for_status() for run in runs]
        assert_keys(route, *(reply.json() for reply in replies))
    posted = {
        "/api/mark": {"json": {"id": "finished", "tags": ["kept"]}},
        "/api/job": {"json": {"id": 2, "do": "again"}},
        "/api/picture": {"params": {"id": "finished"}, "content": Path("pictures/top/0.png").read_bytes()},
    }
    for route, request in posted.items():
        assert_keys(route, board.post(route, **request).raise_for_status().json())
    for page in ("/", "/page/board.js", "/draw.html?id=finished"):
        assert board.get(page).status_code == 200, page
    assert board.get("/api/live?id=unknown").status_code == 400  # for a known run, the stream would never end


@pytest.mark.parametrize("release", ["b17fee4"])
def test_dashboard_keeps_its_route_for_misclassified_samples() -> None:
    board = board_client()
    route = "/api/mistakes?id=finished"
    wait_until(lambda: not board.get(route).json()["is_working"], every_s=0.3)
    assert_keys("/api/mistakes", board.get(route).json())


@pytest.mark.parametrize("release", ["b820ec1"])
def test_a_directory_keeps_its_routes() -> None:
    from gossip.apps.directory.app import application
    from gossip.apps.directory.store import EntryStore

    (entry,) = map(read_json, Path("directory").glob("*.json"))
    query = {"key": "secret", "model_id": entry["id"]}
    with time_of_publication():
        client = testclient.TestClient(application(EntryStore(Path("directory")), "secret"), client=("127.0.0.1", 1))
        assert_keys("directory/list-POST", client.post("/list", params=query, json=entry).json())
        client.post("/members", params=query, json=[{"address": "127.0.0.1:7700", "key": "0f" * 32}]).raise_for_status()
        for route in ("list", "default", "model", "members", f"configuration/{entry['id']}.json"):
            reply = client.get(route, params=query).raise_for_status().json()
            assert reply, route
            assert_keys(f"directory/{route.partition('/')[0]}", reply)
        assert_keys("directory/openapi.json", client.get("/openapi.json", params=query).json()["paths"])
        assert entry["title"] in client.get("/", params=query).text
        output("directory", "directory", "--out", "site")
    assert read_json("site/list")[0]["signature"] == entry["signature"]
