"""Tests the board in Debian's Chromium: its views, drawing a digit, two browsers, and a server restart.

The board is the web dashboard that `gossip board` serves. The "saved page" is its drawing view, downloaded as one HTML
file that runs the model without a server.
"""

import contextlib
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from entries import entry
from fork_server import ForkServer
from node_inputs import spec_text
from photo_runs import make_photo_run
from PIL import Image, ImageDraw
from starlette.testclient import TestClient
from tiny_backbone import install

from gossip.apps.board.access import CSRF_HEADER
from gossip.apps.board.app import PAGE_FOLDER, application
from gossip.apps.board.mistakes import mistakes_report
from gossip.apps.board.models import serialize_model
from gossip.apps.directory.page import page as directory_page
from gossip.builtin.backbones import weights
from gossip.builtin.models import portable
from gossip.builtin.models.layers import preset_layers, resolve_layers
from gossip.builtin.models.model import build_model
from gossip.builtin.runs.folder import create_folder
from gossip.builtin.runs.model_file import save_model
from gossip.builtin.runs.trained_model import open_model
from gossip.builtin.spec.own_data import experiment_for
from gossip.builtin.training.building import build_experiment_model
from harness.live.processes import GossipProcess

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("browser"), pytest.mark.usefixtures("chromium")]


@pytest.fixture(scope="module")
def runs(tmp_path_factory: pytest.TempPathFactory, forks: ForkServer | None) -> Path:
    """A folder with one finished run, in which three nodes trained a digit classifier."""
    folder = tmp_path_factory.mktemp("board")
    (folder / "digits.toml").write_text(spec_text(data_shards=3, train_samples=150_000))
    command = ("train", "digits.toml", "--nodes", "3", "--alone-steps", "0", "--run-dir", "runs/<b>demo")
    with contextlib.closing(GossipProcess(*command, cwd=folder, name="train", forks=forks)) as train:
        assert train.wait(120) == 0, train.diagnostics()
    return folder / "runs"


@contextlib.contextmanager
def serve_board(runs: Path, port: int) -> Iterator[str]:
    """Start a board and yield its URL."""
    command = [sys.executable, "-m", "gossip", "board", str(runs), "--port", str(port)]
    env = os.environ | {"GOSSIP_QUEUE": str(runs / "queue.sqlite")}
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=env) as process:
        assert process.stdout is not None
        try:
            yield process.stdout.readline().strip()
        finally:
            process.send_signal(signal.SIGINT)


@pytest.fixture(scope="module")
def address(runs: Path) -> Iterator[str]:
    """One board for the tests that neither restart it nor add runs."""
    with serve_board(runs, free_port()) as url:
        yield url


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return int(server.getsockname()[1])


def test_every_view_renders_without_errors(address: str, browser: Any) -> None:
    """At phone and desktop widths, no view overflows the window or raises a script error."""
    for width in (390, 1440):
        page = browser.new_context(viewport={"width": width, "height": 800}).new_page()
        errors: list[str] = []
        page.on("pageerror", lambda error, errors=errors: errors.append(str(error)))
        page.goto(address)
        page.wait_for_selector("text=<b>demo")  # a name that looks like HTML must be shown literally
        page.locator("tbody input[type=checkbox]").first.click()
        page.wait_for_selector(".uplot")
        page.click("text=<b>demo")
        page.wait_for_selector("svg.swarm circle")
        page.wait_for_selector(".uplot")
        assert "undefined" not in page.inner_text("body")
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth"), f"too wide at {width}"
        page.click("text=Queue")
        page.wait_for_selector("text=Nothing was queued yet")
        assert errors == []


def test_directory_page_escapes_untrusted_text(browser: Any) -> None:
    """The page's script must produce a command that is safe to paste, even from a crafted URL."""
    page = browser.new_page()
    console_messages = []
    page.on("console", lambda message: console_messages.append(message.text))
    html = directory_page([entry(title="<img src=x onerror=alert(1)>")], now=entry().made)
    page.route("**/*", lambda route: route.fulfill(body=html, content_type="text/html"))
    page.goto("http://localhost/it's;id/?key=a'b&more=$(id)#here")
    assert page.inner_text(".command code") == "gossip volunteer 'http://localhost/it%27s;id/?key=a%27b'"
    assert page.inner_text("article h2") == "<img src=x onerror=alert(1)>"
    assert page.evaluate("getComputedStyle(document.querySelector('article')).display") == "flex", "its CSS applies"
    assert console_messages == []


@pytest.mark.soak
def test_drawn_digit_is_classified(address: str, browser: Any, tmp_path: Path) -> None:
    """A vertical stroke is classified as 1, both on the board and in the saved page."""
    page = browser.new_context(accept_downloads=True).new_page()
    page.goto(address)
    page.click("text=Draw")
    assert classify_vertical_stroke(page) == "1"
    with page.expect_download() as download:
        page.click("text=Save this page")
    download.value.save_as(tmp_path / "draw.html")
    page = browser.new_context(offline=True).new_page()
    page.goto((tmp_path / "draw.html").as_uri())
    assert classify_vertical_stroke(page) == "1"


def classify_vertical_stroke(page: Any) -> str:
    """Draw a vertical line on the drawing pad, and return the predicted class."""
    box = page.wait_for_selector(".pad").bounding_box()
    x, top, bottom = (box["x"] + box["width"] / 2, box["y"] + 0.2 * box["height"], box["y"] + 0.8 * box["height"])
    page.mouse.move(x, top)
    page.mouse.down()
    page.mouse.move(x, bottom, steps=8)
    page.mouse.up()
    return str(page.wait_for_selector(".guess span").inner_text())


@pytest.mark.soak
def test_browsers_share_changes_and_reconnect_after_restart(runs: Path, browser: Any) -> None:
    """A tag saved in one browser appears in the other. The page reports a lost server, and reconnects."""
    port = free_port()
    pages = [browser.new_context().new_page() for _ in range(2)]
    with serve_board(runs, port) as address:
        for page in pages:
            page.goto(address)
            page.click("text=<b>demo")
        pages[0].fill("[aria-label=Tags]", "best, <i>")
        pages[0].click("text=Save")
        pages[0].wait_for_selector("text=saved")
        pages[1].click("nav >> text=Runs")
        pages[1].wait_for_selector(".tag >> text=<i>")
    pages[1].wait_for_selector("text=no connection")
    with serve_board(runs, port):
        pages[1].wait_for_selector("#link:empty", state="attached")


@pytest.mark.soak
def test_live_updates_keep_keyboard_focus(runs: Path, browser: Any) -> None:
    """Updates must not steal the focus or close a drop-down. Runs can be sorted by any setting."""
    other = runs / "other"
    other.mkdir()
    (other / "run.json").write_text(json.dumps({"spec": {"train": {"batch": 7}}}))
    with serve_board(runs, free_port()) as address:
        page = browser.new_page()
        page.goto(address)
        page.select_option("select >> nth=0", "train.batch")
        assert page.locator("tbody tr").first.inner_text().split()[0] == "<b>demo"
        page.focus("th button[name='by train.batch']")
        page.keyboard.press("Enter")
        assert page.locator("tbody tr").first.inner_text().split()[0] == "other"
        (other / "run.json").write_text(json.dumps({"spec": {"train": {"batch": 8}}}))
        page.wait_for_selector('td >> text="8"')
        assert page.evaluate("document.activeElement.name") == "by train.batch"
        assert page.evaluate("[250, 0.12345, 1e10].map(show.number)") == ["250", "0.123", "10000000000"]
        page.click("nav >> text=Draw")
        page.focus(".pad")
        for _ in range(12):
            page.keyboard.press("ArrowDown")
        assert page.wait_for_selector(".guess span").inner_text() == "1"
    shutil.rmtree(other)


@pytest.mark.soak
def test_slow_view_does_not_replace_a_newer_one(address: str, browser: Any) -> None:
    """The user has navigated elsewhere by the time the first view's data arrives."""
    page = browser.new_page()
    page.goto(address)
    delayed_routes: list[Any] = []
    page.route("**/api/run?*", delayed_routes.append)
    with page.expect_request("**/api/run?*"):
        page.click("text=<b>demo")
    page.click("nav >> text=Queue")
    page.wait_for_selector("h1 >> text=Queue")
    with page.expect_response("**/api/run?*"):
        delayed_routes[0].continue_()
    page.wait_for_timeout(200)
    assert page.locator("h1").inner_text() == "Queue"


def test_mean_curve_drops_dead_node_but_keeps_its_bytes(browser: Any) -> None:
    """A dead node's last accuracy must not lower the rest of the run's curve."""
    page = browser.new_page()
    for name in ("parts.js", "charts.js"):
        page.add_script_tag(path=PAGE_FOLDER / name)
    long, short = (
        {"figure": "accuracy", "t": t, "step": t, "samples": t, "bytes_sent": t, "y": [y] * len(t)}
        for t, y in ((list(range(101)), 1.0), (list(range(21)), 0.0))
    )
    [mean] = page.evaluate("(curves) => meanCurves(curves)", [short, long])
    assert (mean["y"][0], mean["y"][-1]) == (0.5, 1.0)
    assert mean["bytes_sent"][-1] == 120


@pytest.mark.soak_except("lenet")
@pytest.mark.parametrize("preset", ["mlp2", "lenet", "cifar", "resnet20"])
def test_browser_inference_matches_kernels(preset: str, browser: Any, tmp_path: Path) -> None:
    """The presets together cover every kind of layer."""
    shape = (32, 32, 3) if preset in ("cifar", "resnet20") else (28, 28, 1)
    layers = resolve_layers(preset_layers(preset), shape, 10)
    model = build_model(layers, [0.4] * shape[2], [0.3] * shape[2])
    rng = np.random.default_rng(1)
    x = model.init(1)
    x += 0.02 * rng.standard_normal(x.size, np.float32)
    path = tmp_path / "model.safetensors"
    classes = [str(number) for number in range(10)]
    path.write_bytes(portable.pack(layers, classes, [0.4] * shape[2], [0.3] * shape[2], x, b""))
    image = rng.integers(0, 255, shape, np.uint8)
    _, [expected] = open_model(path).predict(image)
    page = browser.new_page()
    page.add_script_tag(path=PAGE_FOLDER / "network.js")
    probabilities = page.evaluate(
        "([model, pixels]) => Network.open(model)(pixels)",
        [json.loads(json.dumps(serialize_model(path))), image.ravel().tolist()],
    )
    assert probabilities == pytest.approx(expected.tolist(), abs=2e-3)


@pytest.mark.soak
def test_uploaded_picture_gives_same_result_as_predict(runs: Path, address: str, browser: Any, tmp_path: Path) -> None:
    """The saved page also matches `gossip predict`, and rejects files that a browser would decode differently."""
    image = Image.new("RGBA", (300, 120))
    ImageDraw.Draw(image).line((90, 20, 110, 100), fill="navy", width=12)
    image.save(tmp_path / "a.png")
    Image.fromarray(np.asarray(image.getchannel("A")).astype(np.uint16) * 16).save(tmp_path / "deep.png")
    [expected] = open_model(runs / "<b>demo").predict(tmp_path / "a.png")[1]
    page = browser.new_context(accept_downloads=True).new_page()
    page.goto(address)
    page.click("text=Draw")
    for name in ("a.png", "deep.png"):
        assert upload_picture(page, tmp_path / name) == ("1", f"{100 * expected[1]:.0f} %")
    with page.expect_download() as download:
        page.click("text=Save this page")
    download.value.save_as(tmp_path / "draw.html")
    page = browser.new_context(offline=True).new_page()
    page.goto((tmp_path / "draw.html").as_uri())
    assert upload_picture(page, tmp_path / "a.png") == ("1", f"{100 * expected[1]:.0f} %")
    page.set_input_files("input[type=file]", tmp_path / "deep.png")
    page.wait_for_selector("text=This browser cannot read that file as gossip does")


def upload_picture(page: Any, picture: Path) -> tuple[str, str]:
    """Upload a picture, and return the top prediction and its probability."""
    page.wait_for_selector(".pad")
    page.click("text=Clear")
    page.set_input_files("input[type=file]", picture)
    label, probability = page.wait_for_selector(".guess").inner_text().split("\n")
    return label, probability


@pytest.mark.soak
def test_mistakes_view_draws_pictures_and_escapes_names(runs: Path, browser: Any, tmp_path: Path) -> None:
    """File and class names that look like HTML must be shown literally."""
    for number in range(60):
        path = tmp_path / "pictures" / ("<b>cat", "<i>dog")[number % 2] / f"<u>{number}.png"
        path.parent.mkdir(parents=True, exist_ok=True)
        Image.new("RGB", (12, 12), (4 * number, 99, 0)).save(path)
    experiment = experiment_for(tmp_path / "pictures", nodes=1)
    run = create_folder(experiment, runs / "pictures")
    model = build_experiment_model(experiment)
    save_model(run, model, model.init(1), experiment)
    with serve_board(runs, free_port()) as address:
        for width in (390, 1440):
            page = browser.new_context(viewport={"width": width, "height": 800}).new_page()
            page.goto(address)
            page.click("tbody >> text=pictures")
            page.wait_for_selector(".pictures canvas", timeout=60_000)
            label, prediction, _, name = page.locator(".pictures figure").first.inner_text().split("\n")
            assert {label, prediction.removeprefix("taken for ")} == {"<b>cat", "<i>dog"} and name.startswith("<u>")
            assert page.locator(".confusion tbody tr").count() == 2
            assert page.evaluate("document.documentElement.scrollWidth <= innerWidth"), f"too wide at {width}"
            read_green_pixel = "canvas => canvas.getContext('2d').getImageData(5, 5, 1, 1).data[1]"
            assert page.locator(".pictures canvas").first.evaluate(read_green_pixel) == 99
    shutil.rmtree(run.path)


@pytest.mark.soak
def test_backbone_model_classifies_uploaded_photo(
    browser: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The page polls while the weights load, then agrees with predict. Mistakes show the original photos."""
    install(monkeypatch, tmp_path)
    run = make_photo_run(tmp_path)
    client = TestClient(application(tmp_path, "key"), base_url="http://localhost:7780")
    client.get("/?key=key")

    # Serve requests in this process, because the test backbone is patched in only here.
    def handle_route(route: Any) -> None:
        request = route.request
        if "api/live" in request.url:
            return route.abort()
        if "api/mistakes" in request.url:
            return route.fulfill(json=mistakes_report(run.path))
        response = client.request(
            request.method, request.url, content=request.post_data_buffer, headers={CSRF_HEADER: "1"}
        )
        return route.fulfill(body=response.content, content_type=response.headers["content-type"])

    page = browser.new_context(accept_downloads=True).new_page()
    page.route("http://localhost:7780/**", handle_route)
    page.goto("http://localhost:7780/#/run?id=run")
    red, green = page.wait_for_selector(".pictures canvas").evaluate(
        "canvas => [...canvas.getContext('2d').getImageData(9, 9, 1, 1).data.slice(0, 2)]"
    )
    assert page.inner_text(".pictures figure b") == "green" and green > 2 * red
    page.click("text=Try its model on a photo")
    page.wait_for_selector("text=Drop a photo here")
    may_load = threading.Event()
    tensors = weights.tensors
    monkeypatch.setattr(weights, "tensors", lambda backbone: may_load.wait(60) and tensors(backbone))
    photo = tmp_path / "photos" / "blue" / "0-1.jpg"
    page.set_input_files("input[type=file]", {"name": "a.jpg", "mimeType": "image/jpeg", "buffer": photo.read_bytes()})
    page.wait_for_selector("text=Loading the backbone tiny")
    may_load.set()
    expected = open_model(run.path).predict(photo)[1].max()
    assert page.wait_for_selector(".guess").inner_text().split("\n") == ["blue", f"{100 * expected:.0f} %"]
    (tmp_path / "draw.html").write_bytes(client.get("/draw.html?id=run").content)
    page.goto((tmp_path / "draw.html").as_uri())
    page.set_input_files("input[type=file]", photo)
    page.wait_for_selector("text=does not contain the pretrained network")


def test_tabular_model_shows_input_fields_instead_of_canvas(runs: Path, browser: Any, tmp_path: Path) -> None:
    """No prediction is shown until a row has been entered."""
    rows = [f"{1.5**number:.3f},{'xyz'[number % 3]},{'ab'[number % 2]}" for number in range(40)]
    (tmp_path / "t.csv").write_text("\n".join(["pressure,ward,label", *rows]))
    experiment = experiment_for(tmp_path / "t.csv", nodes=1)
    run = create_folder(experiment, runs / "table")
    model = build_experiment_model(experiment)
    save_model(run, model, model.init(1), experiment)
    trained = open_model(run.path)
    assert [name for name, _, _ in trained.columns] == ["pressure", "log(pressure)", *(f"ward = {w}" for w in "xyz")]
    _, [expected] = trained.predict([[12.5, "y"]])
    with serve_board(runs, free_port()) as address:
        page = browser.new_page()
        page.goto(address)
        page.click("tbody >> text=table")
        page.click("text=Try its model on a row")
        page.wait_for_selector(".fields")
        assert not page.locator(".pad").count() and not page.locator(".guess").count()
        page.get_by_label("pressure").fill("a lot")
        page.wait_for_selector("text=Expected numbers")
        page.get_by_label("pressure").fill("12,5")
        page.wait_for_selector("text=read as 12.5")
        page.get_by_label("ward").select_option("y")
        displayed = dict(guess.split("\n") for guess in page.locator(".guess").all_inner_texts())
    assert displayed == {label: f"{100 * probability:.0f} %" for label, probability in zip("ab", expected, strict=True)}
    shutil.rmtree(run.path)
