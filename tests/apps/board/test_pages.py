"""Tests the board's pages in a browser, on run folders that the tests write."""

import json
import socket
import subprocess
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pytest
import uvicorn
from entries import HOUR, entry
from PIL import Image

from gossip.apps.board.app import PAGE_FOLDER, application
from gossip.apps.board.marks import NOTE_CHARS_MAX
from gossip.apps.directory.page import page as directory_page
from gossip.apps.queue.output import Output
from gossip.node.listing import mark, marks
from gossip.swarm.protocol.run_state.commands import STOPPED
from harness.live.processes import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("browser")]
FINISHED = {"outcome": "finished"}
# Returns the values and the labels of the y axis of the first chart.
CHART = """() => {
  const {plot} = [...[...document.querySelectorAll(".charts")].find((place) => place.charts?.size).charts.values()][0];
  return [plot.data, plot.axes[1]._values];
}"""


class Site:
    """A board, and the folder that it shows."""

    def __init__(self, folder: Path, port: int, page: Any) -> None:
        self.folder, self._address = folder, f"http://127.0.0.1:{port}/"
        page.request.get(f"{self._address}?key=key")

    def url(self, view: str = "", **params: Any) -> str:
        return f"{self._address}#/{view}?{urlencode(params, doseq=True)}"

    def write(self, name: str, *events: dict[str, Any], **metadata: Any) -> Path:
        run = self.folder / name
        run.mkdir()
        lines = [json.dumps({"t": time.time(), "node": "n0", **event}, separators=(",", ":")) for event in events]
        (run / "events.jsonl").write_text("".join(f"{line}\n" for line in lines))
        (run / "run.json").write_text(json.dumps({"result": FINISHED} | metadata))
        return run


@pytest.fixture
def site(tmp_path: Path, page: Any) -> Iterator[Site]:
    server = uvicorn.Server(uvicorn.Config(application(tmp_path, "key"), log_level="error"))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=server.run, args=([listener],), daemon=True)
        thread.start()
        yield Site(tmp_path, listener.getsockname()[1], page)
        server.should_exit = server.force_exit = True
        thread.join(30)


def losses(*values: float) -> list[dict[str, Any]]:
    return [{"event": "metrics", "step": step, "loss": loss} for step, loss in enumerate(values, 1)]


@pytest.mark.soak
def test_compared_curves_never_turn_back_when_nodes_join_or_restart(site: Site, page: Any) -> None:
    """Every node makes ten steps a second. The loss depends on the time alone, so its mean must fall steadily."""
    lives = (("first", 0, 100), ("late", 30, 60), ("late", 70, 120), ("last", 50, 120))
    statuses = [
        {"t": 1e9 + t, "node": node, "event": "status", "step": 10 * (t - start), "loss": 200 - t, "samples_per_s": 10}
        for t in range(1, 121)
        for node, start, end in lives
        if start < t <= end
    ]
    site.write("a|b", *statuses)
    site.write("c", *losses(3, 2))
    page.goto(site.url())
    page.get_by_label("Compare a|b").click()
    page.reload()  # the choice is kept in the address
    page.wait_for_selector("text=samples per second, all nodes together")
    assert page.get_by_label("Compare a|b").is_checked()
    (steps, loss), _ = page.evaluate(CHART)
    assert loss == sorted(loss, reverse=True) and steps[-1] == pytest.approx(1200, rel=0.02)
    site.write("d", *losses(5, 4))
    page.goto("about:blank")
    page.goto(site.url(**{"with": "c|d"}))  # a link of an earlier version
    page.wait_for_selector("text=2 chosen")


def test_two_tabs_keep_each_others_notes_and_no_edit_is_lost(site: Site, page: Any) -> None:
    run = site.write("a", *losses(1))
    mark(run, tags=["old", "wrong"])
    other = page.context.new_page()
    for tab in (page, other):
        tab.goto(site.url("run", id="a"))
        tab.wait_for_selector("[aria-label=Note]")

    def save(tab: Any, label: str, text: str, answer: str = 'text="saved"') -> None:
        tab.fill(f"[aria-label={label}]", text)
        tab.click("button >> text=Save")
        tab.wait_for_selector(answer)

    save(page, "Note", "first")
    save(page, "Tags", "old, mine")
    save(other, "Tags", f"old, wrong, {'long' * 20}")
    assert marks(run) == {"tags": ["old", "mine", "long" * 20], "note": "first"}
    save(page, "Note", "first\nsecond")
    save(other, "Note", "first\nthird")
    assert other.input_value("[aria-label=Note]") == marks(run)["note"] == "first\nthird\nsecond"
    other.fill("[aria-label=Note]", "typed, and the tab is left")
    other.goto("about:blank")
    wait_until(lambda: marks(run)["note"] == "typed, and the tab is left", 20.0, "leaving saves")
    too_long = "x" * (NOTE_CHARS_MAX + 1)
    save(page, "Note", too_long, "text=expected 20,000 at most")
    page.click("nav >> text=Runs")
    page.click("tbody a")
    assert page.input_value("[aria-label=Note]") == too_long and "x" not in marks(run)["note"]


@pytest.mark.soak
def test_search_reads_what_people_type(site: Site, page: Any) -> None:
    good = site.write("good", result=FINISHED | {"accuracy": 0.995}, spec={"train": {"learning_rate": 0.02}})
    mark(good, tags=["best", "second try"], note="todo:retrain with seed=4")
    job = {"command": "python train.py --batch-size 32 warmup=80000"}
    site.write("poor", result=FINISHED | {"accuracy": 0.9}, spec={"train": {"learning_rate": 0.001}}, job=job)
    page.goto(site.url())
    found_by = {
        "good": ("accuracy>99", "accuracy>99%", "Accuracy >= 99.5 %", "accuracy>0.99", "accuracy=99.5", "lr > 0.01",
                 "lr=2e-2", "tag:Best", "tag:second try", 'tag:"second try" lr>0', "todo:retrain", "seed=4",
                 "note:retrain"),
        "poor": ("accuracy<99", "batch_size=32", "batch-size > 16", "warmup>=80,000", "warmup=80k", "train.py"),
        "": ("accuracy>99.9%", "tag:second", "tag:bes", "todo:nothing", "lr=0.2", "batch_size=3", "(", "lr>x"),
    }  # fmt: skip
    for expected, searches in found_by.items():
        for search in searches:
            page.fill("[type=search]", search)
            assert " ".join(page.locator("tbody a").all_inner_texts()) == expected, search


@pytest.mark.soak
def test_any_finite_loss_gets_a_chart_with_labels(site: Site, page: Any) -> None:
    curves = (
        (1, 1e-10, 1e-29),
        (1, 1e20, 2e35),
        (-1e300, 1e300),
        (0, 1e-40, 3e-40),
        (5e-324, 1.7e308),
        (2.31, 2.3),
        (7, 7),
    )
    for number, values in enumerate(curves):
        site.write(f"run{number}", *losses(*values))
        page.goto("about:blank")  # or the last chart would still be there
        page.goto(site.url("run", id=f"run{number}"))
        page.wait_for_selector(".uplot")
        _, labels = page.evaluate(CHART)
        assert 3 <= len(labels) == len(set(labels)) <= 12 and max(map(len, labels)) <= 9, (values, labels)
        assert min(map(float, labels)) <= max(values) and max(map(float, labels)) >= min(values), (values, labels)


@pytest.mark.soak
def test_page_of_a_large_swarm_has_every_member_and_few_curves(site: Site, page: Any) -> None:
    """One member's log has the other 63, and a trainer's evaluations."""
    reports = [
        {"event": "peer_status", "peer": f"{n:08x}", "name": f"gpu-{n}", "state": "training", "step": step, "loss": n}
        for step in (1, 2)
        for n in range(1, 64)
    ]
    site.write("a", {"event": "started"}, *reports, {"event": "evaluated", "step": 2, "eval_loss": 2.5})
    page.goto(site.url("run", id="a"))
    page.wait_for_selector(".u-title >> text=eval_loss")
    assert page.locator(".nodes tr").count() == 1 + 64 and len(page.evaluate(CHART)[0]) == 1 + 1
    page.get_by_label("Whose curves").select_option("node gpu-10")
    assert page.evaluate(CHART)[0] == [[1, 2], [1, 1]]  # a chart gets the logarithm of a loss


@pytest.mark.soak
def test_run_that_its_owner_has_ended_is_stopped(site: Site, page: Any) -> None:
    end = {"event": "finished", "outcome": "finished", "why": STOPPED}
    site.write("node", end, result=end)
    site.write("swarm", end, result={"nodes": [{"end": "finished"}]})
    site.write("whole", result=FINISHED | {"why": "the run is over: all samples"})
    page.goto(site.url(sort="id", up=1))
    page.wait_for_selector("tbody")
    assert page.locator("tbody .state").all_inner_texts() == ["stopped", "stopped", "finished"]
    page.click("text=swarm")
    page.wait_for_selector(f"p:has(.state) >> text={STOPPED}")


@pytest.mark.posix("gossip queue")
def test_job_shows_its_command_a_live_log_and_why_it_failed(site: Site, page: Any) -> None:
    """It prints in colour. Secrets in its command and output are masked, also one of which the log has only the end."""
    token, ticket = "hf_" + "a" * 34, "A2" * 100
    job = {"command": f"python train.py --hub_token {token}", "began": time.time()}
    run = site.write("job", job=job, result=None)
    script = rf"printf '\033[32mloss\033[0m=\033[1m0.5\033[0m\n'; read _; printf '10%%\r\033[K99%%\n{ticket} {token}\n'"
    output = Output(run, "job")
    with subprocess.Popen(["sh", "-c", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        output.read(process, 30.0)
        page.goto(site.url("run", id="job"))
        page.wait_for_selector(".logs >> text=loss=0.5")
        page.wait_for_selector(".uplot")
        assert process.stdin is not None
        process.stdin.close()
        while not output.read(process, 30.0):
            pass
    output.close()
    result = {"outcome": "failed", "why": f"exit status 1: {output.last_line}"}
    (run / "run.json").write_text(json.dumps({"job": job, "result": result}))
    page.wait_for_selector("p.bad >> text=exit status 1: YOUR_TOKEN YOUR_TOKEN")
    page.wait_for_selector(".logs >> text=99%")
    assert page.inner_text(".logs pre") == "loss=0.5\n99%\nYOUR_TOKEN YOUR_TOKEN\n"
    assert page.inner_text(".command-line") == "python train.py --hub_token YOUR_HUB_TOKEN"
    (run / "output.log").write_text(f"{ticket}\n" + "." * ((64 << 10) - 100))
    page.reload()
    page.wait_for_selector(".logs pre")
    assert "A2A2" not in page.content()


def test_typed_numbers_are_read_by_their_columns_range(page: Any) -> None:
    page.add_script_tag(path=PAGE_FOLDER / "draw.js")
    salary, ratio = {"low": 20_000, "high": 200_000}, {"low": 0, "high": 5}
    cases = [
        *((text, salary, 80_000) for text in ("80,000", "80.000", "80 000", "80'000", "80,000.00", "80.000,0", "8e4")),
        ("1,20,000", salary, 120_000), ("80,000", {"low": 0, "high": 1e6}, 80_000), ("1,250", ratio, 1.25),
        ("1.250", ratio, 1.25), ("0,125", salary, 0.125), ("−,5", ratio, -0.5), ("0", ratio, 0),
        *((text, salary, None) for text in ("8,0,0", "0x10", "Infinity", "1e999", "80k", "-")),
    ]  # fmt: skip
    read = "(cases) => cases.map(([text, column]) => Draw.number(text, column)).map((x) => isNaN(x) ? null : x)"
    assert page.evaluate(read, [list(case) for case in cases]) == [number for _, _, number in cases]


@pytest.mark.soak
@pytest.mark.parametrize(("paper", "ink"), [("white", 0), ("black", 255)])
def test_pen_shows_on_an_opened_picture(page: Any, tmp_path: Path, paper: str, ink: int) -> None:
    for name in ("network.js", "picture.js", "draw.js"):
        page.add_script_tag(path=PAGE_FOLDER / name)
    model = {"name": "m", "shape": [4, 4, 1], "fit": "pad", "numbers": "", "bits": 32, "layers": [], "classes": []}
    page.evaluate("(model) => { Draw.show(document.body, [model]); }", model | {"mean": [0], "std": [1]})
    Image.new("RGB", (20, 20), paper).save(tmp_path / "paper.png")
    page.set_input_files("input[type=file]", tmp_path / "paper.png")
    page.wait_for_selector(".guess", state="attached")
    page.click(".pad")
    assert page.locator(".pad").evaluate("(pad) => pad.getContext('2d').getImageData(140, 140, 1, 1).data[0]") == ink


def test_directory_says_how_to_join_with_own_data_and_how_old_its_figures_are(page: Any) -> None:
    now = time.time()
    own = entry(now - 3 * HOUR, expires=now + HOUR, needs_own_data=True, samples=1, dataset=(), members=2)
    page.set_content(directory_page([own], now))
    assert "pip install" in page.inner_text("main")
    assert page.inner_text("article code") == "gossip node YOUR-DATA --join ABC"
    card = page.inner_text("article")
    assert "from each member's own data" in card and "3 hours ago" in card and "now" not in card
