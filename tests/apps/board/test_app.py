"""Tests the board's HTTP API and run monitor: access control, responses, and damaged run files.

The board is the web dashboard that `gossip board` serves. In its JSON, a "figure" is a metric and "moments" are notable
events. A "finding" is a warning about training, with what was observed ("saw"), its explanation ("means") and advice
("try").
"""

import asyncio
import json
import threading
import time
import tomllib
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import pytest
from starlette.requests import Request
from starlette.testclient import TestClient

from gossip.apps.board.access import CSRF_HEADER, board_key
from gossip.apps.board.app import PAGE_FOLDER, Board, application
from gossip.apps.board.watch import Watch, apprise_notifier
from gossip.apps.queue.store import Store
from gossip.apps.volunteer.notice import write_status_line
from gossip.apps.volunteer.settings import state_folder
from gossip.builtin.runs.folder import create_folder
from gossip.builtin.spec import from_table
from gossip.commands.board import page_url
from gossip.errors import GossipError, SpecError
from gossip.node.folder import RunFolder
from gossip.node.history import FULL_PARSE_BYTES_MAX, RunHistory
from gossip.node.listing import mark
from gossip.node.pidfile import PidFile
from gossip.platforms.files import is_private
from gossip.swarm.description import RunDescription

pytestmark = pytest.mark.usefixtures("runs_stay_alive")
KEY = "k" * 32


def write_run(folder: Path, name: str, *events: dict[str, Any], **metadata: Any) -> Path:
    run = folder / name
    run.mkdir(parents=True)
    lines = [json.dumps({"t": time.time(), "node": "n0", **event}, separators=(",", ":")) for event in events]
    (run / "events.jsonl").write_text("\n".join(lines) + "\n")
    # Write run.json last. If the event log were much newer than the result in run.json, the board would assume that the
    # run had been restarted.
    (run / "run.json").write_text(json.dumps({"spec": {"train": {"learning_rate": 0.1}}, **metadata}))
    return run


def status(**fields: Any) -> dict[str, Any]:
    return {"event": "status", "phase": "training", "step": 10, "loss": 0.5, "accuracy": 0.9, "progress": 0.5, **fields}


@pytest.fixture
def client(tmp_path: Path) -> TestClient:
    client = TestClient(application(tmp_path, KEY), base_url="http://localhost:7780")
    assert client.get(f"/?key={KEY}").status_code == 200  # the cookie is kept from now on
    return client


def test_board_requires_key_and_csrf_header(tmp_path: Path) -> None:
    """Requests without the right key are refused, and so are changes from another site's page."""
    write_run(tmp_path, "a", status())
    client = TestClient(application(tmp_path, KEY), base_url="http://localhost:7780")
    assert client.get("/api/runs").status_code == 401
    assert client.get("/").status_code == 401
    assert client.get("/page/board.js").status_code == 401
    assert client.get("/?key=wrong").status_code == 403
    response = client.get(f"/?key={KEY}", follow_redirects=False)
    assert response.headers["location"] == "/", "the key does not stay in the address"
    assert all(word in response.headers["set-cookie"].lower() for word in ("httponly", "samesite=lax"))
    assert client.get("/api/runs").json()["runs"][0]["id"] == "a"
    assert client.post("/api/mark", json={"id": "a", "note": "x"}).status_code == 403
    assert client.post("/api/mark", json={"id": "a", "note": "x"}, headers={CSRF_HEADER: "1"}).status_code == 200
    headers = client.get("/page/board.js").headers
    assert "frame-ancestors 'none'" in headers["content-security-policy"]
    assert headers["cache-control"] == "no-cache", "scripts must not be cached across upgrades"


def test_board_key_is_stable_and_private(tmp_path: Path) -> None:
    assert board_key(tmp_path) == board_key(tmp_path)
    assert is_private(tmp_path / ".board.key")


def test_runs_are_listed_with_their_state(client: TestClient, tmp_path: Path) -> None:
    write_run(tmp_path, "under way", status())
    write_run(tmp_path, "over", status(), result={"outcome": "finished", "accuracy": 0.97})
    write_run(tmp_path, "deep/er", {"t": 5.0, **status()})
    write_run(tmp_path, "broken").joinpath("run.json").write_text("{")
    rows = {row["id"]: row for row in client.get("/api/runs").json()["runs"]}
    assert rows["under way"]["state"] == "running" and rows["under way"]["progress"] == 0.5
    assert rows["over"]["state"] == "finished" and rows["over"]["accuracy"] == 0.97
    assert rows["over"]["settings"] == {"train.learning_rate": 0.1}
    assert {"deep/er", "broken"} <= set(rows)


def test_job_start_time_comes_from_job_metadata(client: TestClient, tmp_path: Path) -> None:
    """File times would be wrong: a job's run.json is rewritten at the end, and it has no spec.toml."""
    write_run(
        tmp_path, "a", {"t": 1_300.0, **status()}, job={"command": "true", "began": 1_000.0}, result={"status": 0}
    )
    (row,) = client.get("/api/runs").json()["runs"]
    assert row["began"] == 1_000.0 and row["seconds"] > 0


def test_run_endpoint_returns_full_state_then_updates(client: TestClient, tmp_path: Path) -> None:
    """With `since`, only newer points and events are returned."""
    finding = {"event": "finding", "kind": "no progress", "saw": "a", "means": "b", "try": "c"}
    run = write_run(tmp_path, "a", {"event": "started", "key": "aa"}, status(), finding)
    state = client.get("/api/run", params={"id": "a"}).json()
    assert state["nodes"][0]["step"] == 10 and state["moments"][-1]["saw"] == "a"
    assert {curve["figure"] for curve in state["curves"]} == {"loss"}
    with (run / "events.jsonl").open("a") as file:
        file.write(json.dumps({"t": time.time() + 1, "node": "n0", **status(step=20)}) + "\n")
    update = client.get("/api/run", params={"id": "a", "since": state["last"]}).json()
    assert update["curves"][0]["step"] == [20] and update["moments"] == []


def test_finished_run_reports_zero_throughput(client: TestClient, tmp_path: Path) -> None:
    """API clients still read the rate after the run has ended."""
    result = {"outcome": "finished", "steps": 10, "accuracy": 0.9}
    write_run(tmp_path, "a", status(samples_per_s=9.0), {"event": "finished", **result}, result=result)
    state = client.get("/api/run", params={"id": "a"}).json()
    assert (state["state"], state["figures"]["samples_per_s"], state["nodes"][0]["samples_per_s"]) == (
        "finished",
        0,
        None,
    )


def test_links_use_node_names_and_are_cleared_for_killed_node(client: TestClient, tmp_path: Path) -> None:
    """Link events identify peers by key. Only a node's first event maps its key to its name."""
    nodes = [{"node": name, "event": "started", "key": key} for name, key in (("n0", "aa"), ("n1", "bb"))]
    link_events = [{"node": name, "event": "link_up", "peer": peer} for name, peer in (("n0", "bb"), ("n1", "aa"))]
    run = write_run(tmp_path, "a", *nodes, *link_events, status(node="n0"), status(node="n1"))
    assert [node["links"] for node in client.get("/api/run", params={"id": "a"}).json()["nodes"]] == [["n1"], ["n0"]]
    with (run / "events.jsonl").open("a") as file:
        file.write(json.dumps({"t": time.time(), "node": "n1", "event": "killed"}) + "\n")
    assert client.get("/api/run", params={"id": "a"}).json()["nodes"][1]["links"] == []


@pytest.mark.posix("symbolic links")
def test_run_ids_outside_the_board_folder_are_rejected(client: TestClient, tmp_path: Path) -> None:
    write_run(tmp_path.parent, f"{tmp_path.name}-other", status())
    for name in (f"../{tmp_path.name}-other", "/etc", "", "no", "a\0b"):
        response = client.get("/api/run", params={"id": name})
        assert response.status_code == 400 and "no run there" in response.json()["error"]
    elsewhere = write_run(tmp_path.parent, f"{tmp_path.name}-disk", status())
    (tmp_path / "linked").symlink_to(elsewhere)
    [row] = client.get("/api/runs").json()["runs"]
    assert client.get("/api/run", params={"id": row["id"]}).status_code == 200, "a listed run must be accessible"


def test_notes_and_tags_are_stored_verbatim(client: TestClient, tmp_path: Path) -> None:
    run = write_run(tmp_path, "a", status())
    annotations = {"id": "a", "note": "<script>alert(1)</script>", "tags": ["best", "<b>"], "if_sick": "halve"}
    assert client.post("/api/mark", json=annotations, headers={CSRF_HEADER: "1"}).json()["tags"] == ["best", "<b>"]
    assert json.loads((run / "board.json").read_text())["note"] == annotations["note"]
    assert client.post("/api/mark", content=b"no json", headers={CSRF_HEADER: "1"}).status_code == 400


def test_page_is_small_and_self_contained() -> None:
    """The page loads nothing from other servers. Its 160 kB leave room for our own code, but not for a framework."""
    files = [path for path in PAGE_FOLDER.iterdir() if path.is_file()]
    assert sum(path.stat().st_size for path in files) < 160_000
    for path in files:
        if not path.name.startswith("uplot"):
            text = path.read_text(encoding="utf-8").replace("http://www.w3.org/2000/svg", "")
            assert "http://" not in text and "https://" not in text, path
            assert "innerHTML" not in text, f"{path}: untrusted text must not be inserted as HTML"


@pytest.mark.slow
def test_long_event_log_is_downsampled(tmp_path: Path) -> None:
    """Only some statuses are kept, but no important event is lost."""
    lines = [json.dumps({"t": float(index), "node": f"n{index % 5}", **status(step=index)}, separators=(",", ":"))
             for index in range(FULL_PARSE_BYTES_MAX // 100)]  # fmt: skip
    lines[10_003] = '{"t":10003.0,"node":"n3","event":"killed"}'
    path = tmp_path / "events.jsonl"
    path.write_text("\n".join(lines) + "\nhalf a li")
    log = RunHistory(path)
    assert log.update() and not log.update()
    assert [event["event"] for event in log.moments] == ["killed"]
    assert 500 < len(log.nodes["n1"].statuses) < 4_000
    assert log.last > 0.99 * len(lines)


def test_malformed_runs_do_not_break_the_listing(client: TestClient, tmp_path: Path) -> None:
    """Covers runs that have no events, are deleted, have invalid metadata, or are not evaluated yet."""
    write_run(tmp_path, "new").joinpath("events.jsonl").unlink()
    write_run(tmp_path, "odd", result=5, spec=[1], job="x")
    write_run(tmp_path, "a", status(accuracy=-1.0))
    assert {row["id"] for row in client.get("/api/runs").json()["runs"]} == {"new", "odd", "a"}
    assert client.get("/api/run", params={"id": "new"}).json()["nodes"] == []
    assert client.get("/api/run", params={"id": "a"}).json()["nodes"][0]["accuracy"] is None
    curves = client.get("/api/compare", params={"ids": "gone|new|a"}).json()
    assert curves["gone"] == curves["new"] == [] and curves["a"][0]["figure"] == "loss"


def test_event_stream_resumes_from_last_event_id(tmp_path: Path) -> None:
    """A browser reconnects with its original URL, so using `since` alone would duplicate points."""
    write_run(tmp_path, "a", *({"t": float(t), **status(step=t)} for t in (1, 2, 3)))
    live = next(route.endpoint for route in Board(tmp_path).routes if getattr(route, "path", "") == "/api/live")

    async def receive() -> dict[str, str]:
        return {"type": "http.request"}

    async def first_message(*headers: tuple[bytes, bytes]) -> str:
        scope = {"type": "http", "method": "GET", "query_string": b"id=a&since=1", "headers": headers}
        return str(await anext((await live(Request(scope, receive))).body_iterator))

    message = asyncio.run(first_message())
    assert message.startswith("id: 3.0\n") and '"step":[2,3]' in message
    assert '"step":[3]' in asyncio.run(first_message((b"last-event-id", b"2.0")))


def test_history_follows_log_rotation(tmp_path: Path) -> None:
    """The log rotates between two reads, and the new file repeats the start events, even of killed nodes."""
    path = tmp_path / "events.jsonl"
    older = tmp_path / "events.1.jsonl"
    started = '{"t":1.0,"node":"n0","event":"started"}\n'
    path.write_text(started)
    log = RunHistory(path)
    assert log.update()
    path.write_text(started + '{"t":2.0,"node":"n0","event":"killed"}\n')
    path.replace(older)
    path.write_text(started)
    assert log.update() and not log.update()
    assert log.nodes["n0"].state == "killed"
    assert [event["event"] for event in log.moments] == ["started", "killed"]
    older.write_text(started.replace("n0", "n1"))  # another run in the same folder
    older.replace(path)
    assert log.update()
    assert list(log.nodes) == ["n1"]


def test_requeueing_a_job_restarts_the_scheduler(
    client: TestClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The scheduler exits after the last job, so the board has to start it again."""
    scheduler_starts: list[bool] = []
    monkeypatch.setenv("GOSSIP_QUEUE", str(tmp_path / "queue.sqlite"))
    monkeypatch.setattr("gossip.apps.board.app.ensure_scheduler", lambda: scheduler_starts.append(True))
    with Store() as store:
        job_id = store.add(["true"], folder="/", cores=1, run=str(tmp_path / "a"))
        store.cancel(job_id)
    [job] = client.get("/api/queue").json()["jobs"]
    assert (job["state"], job["view"]) == ("cancelled", "a")  # "view" is the id of the job's run
    [job] = client.post("/api/job", json={"id": job_id, "do": "again"}, headers={CSRF_HEADER: "1"}).json()["jobs"]
    assert job["state"] == "waiting" and scheduler_starts
    assert client.post("/api/job", json={"id": job_id, "do": "burn"}, headers={CSRF_HEADER: "1"}).status_code == 400


def test_monitor_notifies_once_per_event(tmp_path: Path) -> None:
    """Findings, long-silent nodes and the end of the run each cause one notification."""
    notifications: list[str] = []
    monitor = Watch(tmp_path, lambda title, text: notifications.append(title))
    run = write_run(tmp_path, "a", {"event": "started"}, status())
    monitor.poll(time.time())
    with (run / "events.jsonl").open("a") as file:
        finding = {"event": "finding", "saw": "a", "means": "b", "try": "c"}
        file.write(json.dumps({"t": time.time() + 1, "node": "n0", **finding}) + "\n")
    monitor.poll(time.time())
    monitor.poll(time.time())
    assert notifications == ["a: training may be going wrong"]
    monitor.poll(time.time() + 1_000)
    (run / "run.json").write_text(json.dumps({"result": {"outcome": "finished"}}))
    monitor.poll(time.time())
    monitor.poll(time.time())
    assert notifications[1:] == ["a: n0 is silent", "a: finished"]
    mark(run, tags=["x"])


def test_monitor_misses_nothing_when_the_clock_is_set_back(tmp_path: Path) -> None:
    """Events with an earlier timestamp are still reported, and their node does not count as silent."""
    notifications: list[str] = []
    monitor = Watch(tmp_path, lambda title, text: notifications.append(title))
    run = write_run(tmp_path, "a", {"event": "started"}, status())
    monitor.poll(time.time())
    with (run / "events.jsonl").open("a") as file:
        for event in ({"event": "finding", "saw": "a", "means": "b", "try": "c"}, status()):
            file.write(json.dumps(event | {"t": time.time() - 3_600, "node": "n0"}) + "\n")
    monitor.poll(time.time())
    assert notifications == ["a: training may be going wrong"]


@pytest.mark.soak
def test_notification_error_names_the_proxy(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("apprise.Apprise.notify", lambda *_, **__: False)
    monkeypatch.setenv("https_proxy", "http://user:hunter2@proxy.invalid:3128")
    with pytest.raises(GossipError, match=r"(?i)the proxy proxy.invalid:3128 \(from https_proxy\)"):
        apprise_notifier(["jsons://chat.invalid"])("title", "text")


def test_monitor_reports_finding_from_before_first_poll(tmp_path: Path) -> None:
    """The last finding marked `is_certain` is reported, unless the user has since sent the run a command."""
    certain_finding = {"event": "finding", "saw": "a", "means": "b", "try": "c", "is_certain": True}
    uncertain_finding = {"event": "finding", "saw": "a", "means": "b", "try": "c"}
    write_run(tmp_path, "sick", {"event": "started"}, certain_finding, uncertain_finding, status())
    write_run(
        tmp_path, "treated", {"event": "started"}, certain_finding, {"event": "command", "name": "set lr"}, status()
    )
    write_run(tmp_path, "doubtful", {"event": "started"}, uncertain_finding, status())
    notifications: list[str] = []
    Watch(tmp_path, lambda title, text: notifications.append(title)).poll(time.time())
    assert notifications == ["sick: training may be going wrong"]


@pytest.mark.slow
def test_apprise_notifier_delivers_and_reports_errors() -> None:
    """The notification goes as JSON to a local web server."""
    notifications: list[dict[str, Any]] = []

    class Server(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            notifications.append(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
            self.send_response(200)
            self.end_headers()

        def log_message(self, *_: Any) -> None: ...

    with HTTPServer(("127.0.0.1", 0), Server) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        address = f"json://127.0.0.1:{server.server_port}"
        apprise_notifier([address])("a: finished", "accuracy 97.0%")
        server.shutdown()
    assert [(notification["title"], notification["message"]) for notification in notifications] == [
        ("a: finished", "accuracy 97.0%")
    ]
    with pytest.raises(GossipError, match=r"json://\.\.\. did not accept the message"):  # the server is gone
        apprise_notifier([address])("a: finished", "accuracy 97.0%")
    with pytest.raises(SpecError, match=r"--tell pigeon://\.\.\.: no address that Apprise knows"):
        apprise_notifier(["pigeon://secret@home"])


def test_run_that_is_over_has_no_forecast(client: TestClient, tmp_path: Path) -> None:
    """The state must come from run.json, because a killed node logs no final event and a job may log nothing."""
    nodes = status(samples_per_s=90.0), {"event": "killed"}, status(node="n1", samples_per_s=80.0)
    write_run(tmp_path, "a", *nodes, result={"accuracy_mean": 0.9})
    run = client.get("/api/run", params={"id": "a"}).json()
    assert (run["state"], run["forecast"], run["figures"]["progress"]) == ("finished", None, 0.5)
    assert run["figures"]["samples_per_s"] == 0.0
    assert [(node["state"], node["samples_per_s"]) for node in run["nodes"]] == [("killed", None), ("finished", None)]
    job = {"job": {"command": "true", "began": 5.0}, "result": {"outcome": "failed", "why": "cancelled"}}
    write_run(tmp_path, "b", {"event": "started"}, **job)
    run = client.get("/api/run", params={"id": "b"}).json()
    assert (run["state"], run["nodes"][0]["state"]) == ("cancelled", "cancelled")


def test_board_shows_status_of_running_volunteer(
    client: TestClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A killed `gossip volunteer` process leaves its last status line in a file, and the board must not show it."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    state_folder().mkdir(parents=True)
    write_status_line(state_folder(), 'training "Bears"')
    with PidFile(state_folder()):
        assert client.get("/api/runs").json()["volunteer"] == 'training "Bears"'
    assert client.get("/api/runs").json()["volunteer"] == ""


@pytest.mark.parametrize(
    ("host", "url_host"), [("0.0.0.0", "localhost"), ("lab", "lab"), ("::1", "[::1]"), ("::", "[::1]")]
)
def test_printed_address_is_a_url_with_ipv6_too(host: str, url_host: str) -> None:
    assert page_url(host, 7780, "k") == f"http://{url_host}:7780/?key=k"


def test_program_is_shown_with_what_it_has_recorded(client: TestClient, tmp_path: Path) -> None:
    run = RunFolder.create(RunDescription.of_program("loop", 500, ("weight 4",), "members"), tmp_path / "loop")
    program = {"command": "python 'my script.py'", "libraries": {"torch": "2.6"}, "learning_rate": 0.0003}
    run.note(program=program)
    shown = client.get("/api/run", params={"id": "loop"}).json()
    assert (shown["unit"], shown["is_program"]) == ("steps", True)
    assert tomllib.loads(shown["spec"]) == {"steps": 500, "scaling": "members", **program}


def test_unused_defaults_of_an_earlier_programs_run_are_not_shown(client: TestClient, tmp_path: Path) -> None:
    run = create_folder(from_table({"train": {"samples": 500}, "model": {"preset": "mlp"}}), tmp_path / "loop")
    assert client.get("/api/run", params={"id": "loop"}).json()["unit"] == "samples"
    run.note(spec=run.notes()["spec"] | {"model": {"torch": ["weight 4"]}, "layers": []})
    shown = client.get("/api/run", params={"id": "loop"}).json()
    assert (shown["unit"], tomllib.loads(shown["spec"])) == ("steps", {"steps": 500, "scaling": "none"})
