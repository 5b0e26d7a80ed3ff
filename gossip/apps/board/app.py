"""The server of the web dashboard ("board"), which sends data from run folders and the job queue to the browser."""

import asyncio
import json
import threading
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

from starlette.applications import Starlette
from starlette.concurrency import run_in_threadpool
from starlette.middleware import Middleware
from starlette.middleware.gzip import GZipMiddleware
from starlette.requests import Request
from starlette.responses import HTMLResponse, JSONResponse, PlainTextResponse, Response, StreamingResponse
from starlette.routing import Mount, Route
from starlette.staticfiles import StaticFiles
from starlette.types import ASGIApp

from gossip.apps.board import buttons, models
from gossip.apps.board.access import RequireKeyMiddleware
from gossip.apps.board.extractors import Extractors
from gossip.apps.board.logs import log_tails
from gossip.apps.board.marks import change_marks
from gossip.apps.board.mistakes import BackgroundEvaluator
from gossip.apps.board.other_machines import OtherMachines
from gossip.apps.board.run_state import ACTIVE_STATES, OpenRuns, with_report, with_run_state
from gossip.apps.queue.scheduler import ensure_scheduler
from gossip.apps.queue.store import Job, Store, queue_file
from gossip.apps.volunteer.notice import read_status_line
from gossip.apps.volunteer.settings import state_folder
from gossip.errors import GossipError, SpecError
from gossip.node.history import COMPLETED
from gossip.node.listing import Listing, marks, shown_state
from gossip.node.run_row import Row, program_settings, read_object
from gossip.node.status import Report
from gossip.util.masking import masked_command, masked_text
from gossip.util.strict_json import strict_json
from gossip.util.units import format_bytes

PAGE_FOLDER = Path(__file__).parent / "page"  # the folder with the page's HTML, scripts and style sheet
LIVE_UPDATE_INTERVAL_S = 1.0
# The maximum number of runs that one request may compare.
COMPARED_RUNS_MAX = 20
PICTURE_BYTES_MAX = 400 << 20  # 90 megapixels without compression
NO_OUTPUT = "Nothing was printed."
OUTPUT_ELSEWHERE = "Its output has gone to where it was started, such as a terminal. This folder has no copy."


class Board:
    """The board's routes and their request handlers."""

    def __init__(self, folder: Path, if_sick: str = "tell", other_machines: OtherMachines | None = None) -> None:
        """See `application`."""
        self._listing = Listing(folder)
        self._if_sick = if_sick
        self._other_machines = other_machines
        self._marks_lock = threading.Lock()
        self._open_runs = OpenRuns()
        self._evaluator = BackgroundEvaluator()
        self._extractors = Extractors()
        self.routes = [
            Route("/", self._page),
            Route("/api/runs", self._json_endpoint(self._runs)),
            Route("/api/run", self._json_endpoint(self._run)),
            Route("/api/compare", self._json_endpoint(self._compare)),
            Route("/api/live", self._live),
            Route("/api/log", self._json_endpoint(self._log)),
            Route("/api/model", self._json_endpoint(self._model)),
            Route("/api/picture", self._picture, methods=["POST"]),
            Route("/api/mistakes", self._json_endpoint(self._mistakes)),
            Route("/api/mark", self._json_endpoint(self._annotate), methods=["POST"]),
            Route("/api/tell", self._json_endpoint(self._send_command), methods=["POST"]),
            Route("/api/queue", self._json_endpoint(self._queue)),
            Route("/api/job", self._json_endpoint(self._change_job), methods=["POST"]),
            Route("/draw.html", self._download_drawing_page),
            Mount("/page", StaticFiles(directory=PAGE_FOLDER)),
        ]

    def _page(self, request: Request) -> Response:
        return HTMLResponse((PAGE_FOLDER / "index.html").read_text(encoding="utf-8"))

    def _runs(self, params: dict[str, Any]) -> Any:
        rows = [with_report(row, self._report(row)) for row in self._listing.rows()]
        return {"folder": str(self._listing.folder), "runs": rows, "volunteer": read_status_line(state_folder())}

    def _report(self, row: Row) -> Report | None:
        """Return the report of a swarm that goes on without the members of this folder, if there is one."""
        if self._other_machines is None or not row["member"] or row["outcome"] in COMPLETED:
            return None
        folders = self._listing.folders(row["id"])
        if row["state"] in ACTIVE_STATES:
            self._other_machines.forget(folders)
            return None
        return self._other_machines.report(folders)

    def _run(self, params: dict[str, Any]) -> Any:
        """Return a run's full state, or only what is newer than the `since` parameter."""
        self._folder(params)
        name = params["id"]
        if since := float(params.get("since") or 0.0):
            return self._run_state(name, since)
        self._listing.rows()  # finds the run's other folders
        row = self._listing.row(name)
        run = self._listing.folders(name)[0]
        return {
            **self._run_state(name),
            "id": row["id"],
            # The user's annotations of the run, and what is done if its training goes wrong.
            "marks": marks(run) | {"tags": row["tags"], "note": row["note"]},
            "if_sick": row.get("if_sick") or self._if_sick,
            "command": row["command"],
            "spec": _settings_text(run, row),
            "no_output": NO_OUTPUT if row["is_job"] or "job" in row else OUTPUT_ELSEWHERE,
            "may_tell": buttons.has_owner_key(run),  # whether the board has the key to pause or stop the run
            "has_model": (run / "model.safetensors").is_file(),
            "is_of_table": row["is_of_table"],  # whether the data is tabular
            "backbone": row["backbone"],
            "is_program": row["is_program"],
            "unit": "steps" if row["is_program"] else "samples",
        }

    def _run_state(self, name: str, since: float = 0.0) -> dict[str, Any]:
        row = self._listing.row(name)
        report = self._report(row)
        members, jobs = self._listing.members_and_jobs(name)
        # The curves of a program's run are completed by those that its job has found in its output.
        view = self._open_runs.refresh(members[0], since, members[1:], jobs if row["is_program"] else (), report)
        return with_run_state(view, with_report(row, report)) | {"listed_as": row["id"]}

    def _compare(self, params: dict[str, Any]) -> Any:
        """Return the curves of the run `ids`, or of several, separated by "|". Deleted runs get an empty list."""
        ids = str(params.get("ids", ""))
        names = [ids] if self._listing.path(ids) else list(filter(None, ids.split("|")))[:COMPARED_RUNS_MAX]
        return {name: self._run_state(name)["curves"] if self._listing.path(name) else [] for name in names}

    def _log(self, params: dict[str, Any]) -> Any:
        self._folder(params)
        return log_tails(self._listing.folders(params["id"]))

    def _model(self, params: dict[str, Any]) -> Any:
        return models.serialize_model(self._folder(params))

    def _mistakes(self, params: dict[str, Any]) -> Any:
        run = self._folder(params)
        return self._evaluator.poll(run, is_run_active=shown_state(self._listing.row(params["id"])) in ACTIVE_STATES)

    def _annotate(self, params: dict[str, Any]) -> Any:
        self._folder(params)
        with self._marks_lock:
            return change_marks(self._listing.folders(params["id"]), self._listing.row(params["id"]), params)

    def _send_command(self, params: dict[str, Any]) -> Any:
        self._folder(params)
        run, *others = self._listing.folders(params["id"])
        return buttons.send_command(run, str(params.get("command")), str(params.get("value") or ""), others)

    def _queue(self, params: dict[str, Any]) -> Any:
        if not queue_file().exists():
            return {"jobs": []}
        self._listing.rows()  # refreshes the mapping between jobs and runs
        with Store() as store:
            return {"jobs": [self._job(job) for job in store.jobs()]}

    def _job(self, job: Job) -> dict[str, Any]:
        fields = job.to_dict()
        # "view" is the id of the job's run, to which the page links.
        shown = {"command": masked_command(fields["command"]), "why": masked_text(job.why)}
        return fields | shown | {"view": self._run_id(job.run)}

    def _run_id(self, run: str) -> str:
        """Return the board's id for a job's run, or "" if the run is outside the board's folder."""
        folder = self._listing.folder.absolute()
        if not run or not Path(run).is_relative_to(folder):
            return ""
        return self._listing.listed_id(Path(run).relative_to(folder).as_posix())

    def _change_job(self, params: dict[str, Any]) -> Any:
        with Store() as store:
            if params.get("do") == "cancel":
                store.cancel(int(params["id"]))
            elif params.get("do") == "again":
                store.requeue(int(params["id"]))
            elif params.get("do") == "priority":
                store.set_priority(int(params["id"]), int(params["value"]))
            else:
                raise SpecError("expected cancel, again or priority")
        ensure_scheduler()  # the scheduler exits when the queue is empty, so it may need restarting
        return self._queue({})

    async def _live(self, request: Request) -> Response:
        """Stream a run's new data as server-sent events, about once a second."""
        try:
            self._folder(dict(request.query_params))
            name = request.query_params["id"]
            # A browser reconnects with the original URL, so `since` is stale. Its last event's id is the newer time.
            since = float(request.headers.get("last-event-id") or request.query_params.get("since") or 0.0)
        except (GossipError, ValueError) as error:
            return PlainTextResponse(str(error), 400)

        async def stream() -> AsyncIterator[str]:
            last_time = since
            previous_state = ""
            while not await request.is_disconnected():
                state = await run_in_threadpool(self._run_state, name, last_time)
                # Compare the state too, because a run can end without logging an event.
                if state["last"] > last_time or state["state"] != previous_state:
                    last_time = max(last_time, state["last"])
                    yield f"id: {last_time}\ndata: {strict_json(state)}\n\n"
                else:
                    yield ": nothing new\n\n"
                previous_state = state["state"]
                await asyncio.sleep(LIVE_UPDATE_INTERVAL_S)

        return StreamingResponse(stream(), media_type="text/event-stream", headers={"X-Accel-Buffering": "no"})

    async def _picture(self, request: Request) -> Response:
        """Preprocess the uploaded image for each model.

        The response maps each run id to the result of `models.preprocess_picture`, or to {"error": message}.
        """
        names = request.query_params.getlist("id")[:COMPARED_RUNS_MAX]
        content = bytearray()
        async for part in request.stream():
            content += part
            if len(content) > PICTURE_BYTES_MAX:
                return _Json({"error": f"more than {format_bytes(PICTURE_BYTES_MAX)}; expected a smaller picture"}, 413)
        picture = bytes(content)
        return _Json({name: await run_in_threadpool(self._preprocess, name, picture) for name in names})

    def _preprocess(self, name: str, picture: bytes) -> dict[str, Any]:
        try:
            return models.preprocess_picture(self._folder({"id": name}), picture, self._extractors)
        except GossipError as error:
            return {"error": str(error)}

    def _download_drawing_page(self, request: Request) -> Response:
        """Return the drawing page with the requested models embedded, as one downloadable file."""
        names = request.query_params.getlist("id")[:COMPARED_RUNS_MAX]
        try:
            browser_models = [models.serialize_model(self._folder({"id": name})) for name in names]
        except GossipError as error:
            return PlainTextResponse(str(error), 400)
        headers = {"Content-Disposition": 'attachment; filename="draw.html"'}
        return HTMLResponse(models.saved_page(PAGE_FOLDER, browser_models), headers=headers)

    def _folder(self, params: dict[str, Any]) -> Path:
        """Return the folder of the requested run, or raise SpecError if it does not exist."""
        run = self._listing.path(str(params.get("id") or ""))
        if run is None:
            raise SpecError(f"{str(params.get('id'))[:100]}: no run there")
        return run

    @staticmethod
    def _json_endpoint(handler: Callable[[dict[str, Any]], Any]) -> Callable[[Request], Any]:
        """Wrap a handler in an endpoint that returns its result, or its error message, as JSON."""

        async def endpoint(request: Request) -> Response:
            params = dict(request.query_params)
            try:
                if request.method == "POST":
                    params |= json.loads(await request.body())
                return _Json(await run_in_threadpool(handler, params))
            except (GossipError, OSError, ValueError, TypeError, KeyError, AttributeError) as error:
                return _Json({"error": str(error) or type(error).__name__}, 400)

        return endpoint


class _Json(JSONResponse):
    """A JSON response that encodes NaN and infinity as null, because browsers cannot parse them."""

    def render(self, content: Any) -> bytes:
        return strict_json(content).encode()


def _settings_text(run: Path, row: dict[str, Any]) -> str:
    """Return a run's experiment file, or what a program's run has recorded, one key a line."""
    if row["is_program"]:
        return "".join(
            f"{key} = {json.dumps(value, ensure_ascii=False)}\n"
            for key, value in program_settings(read_object(run / "run.json"))
        )
    spec = run / "spec.toml"
    return spec.read_text(encoding="utf-8", errors="replace") if spec.is_file() else ""


def application(folder: Path, key: str, if_sick: str = "tell", other_machines: OtherMachines | None = None) -> ASGIApp:
    """Build the board's ASGI application.

    Args:
        folder: The folder of runs, or of one run.
        key: The password in the board's address.
        if_sick: What `Watch` does about an unhealthy run whose page has not chosen anything else.
        other_machines: Follows swarms whose members here have ended. Without it, the board reads only files.
    """
    # GZipMiddleware skips server-sent events, which compression would delay.
    compress = Middleware(GZipMiddleware, minimum_size=2_000, compresslevel=4)
    routes = Board(folder, if_sick, other_machines).routes
    return Starlette(routes=routes, middleware=[Middleware(RequireKeyMiddleware, key=key), compress])
