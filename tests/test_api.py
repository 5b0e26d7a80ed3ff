"""Tests for the Python API, its error messages, and the examples in docs/reference/python.md."""

import re
import signal
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from PIL import Image

import gossip
from gossip.errors import GossipError

CHECKOUT = Path(__file__).parents[1]
DIGITS: dict[str, Any] = {
    "data": {"recipe": "glyphs", "partition": "classes(5)", "shards": 2},
    "model": {"preset": "mlp"},
    "train": {"samples": 40_000, "learning_rate": 0.03},
}
SHORT_RUN = {"train.samples": 6_000}


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> gossip.Run:
    folder = tmp_path_factory.mktemp("runs") / "digits"
    return gossip.simulate(DIGITS, {"train.batch": 64}, nodes=2, step_s=0.01, together=True, folder=folder)


@pytest.mark.soak
def test_train_returns_plain_records(tmp_path: Path) -> None:
    """The records can be passed directly to pandas or matplotlib."""
    run = gossip.train(DIGITS, {"train.batch": 64}, nodes=2, folder=tmp_path / "digits")
    assert run.accuracy is not None and 0.3 < run.accuracy <= 1
    assert [node["end"] for node in run.nodes] == ["finished"] * 2
    curves = run.curves()
    assert {record["node"] for record in curves} == {"n0", "n1"}
    assert all(0 <= record["accuracy"] <= 1 and record["seconds"] >= 0 for record in curves)
    assert [record["samples"] for record in curves if record["node"] == "n0"] == sorted(
        record["samples"] for record in curves if record["node"] == "n0"
    )
    assert gossip.open_run(run.folder).nodes == run.nodes


@pytest.mark.slow
def test_progress_goes_to_the_caller_and_nothing_is_printed(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    """The API must not print into a notebook or replace the caller's SIGINT handler."""
    reports: list[gossip.Progress] = []
    handler = signal.getsignal(signal.SIGINT)
    gossip.simulate(DIGITS, SHORT_RUN, nodes=2, step_s=0.05, folder=tmp_path / "run", on_progress=reports.append)
    assert reports and all(0 <= progress.share <= 1 for progress in reports)
    assert "nodes training" in str(reports[-1])
    assert capfd.readouterr() == ("", "") and signal.getsignal(signal.SIGINT) is handler


def test_predict_accepts_arrays_and_files(run: gossip.Run) -> None:
    """Each sample gets a probability for every class."""
    model = gossip.load_model(run.folder)
    images = np.zeros((3, 28, 28), np.uint8)
    images[1, 8:20, 13:15] = 255
    labels, probabilities = model.predict(images)
    assert probabilities.shape == (3, 10) and probabilities.sum(axis=1) == pytest.approx([1, 1, 1])
    assert labels == [model.classes[index] for index in probabilities.argmax(axis=1)]
    assert model.predict(images[1])[0] == labels[1:2]
    assert model.predict(CHECKOUT / "docs" / "digit.png")[1].shape == (1, 10)
    assert model.predict([images[0], images[1]])[0] == labels[:2]
    for invalid_input in ([], object(), [images[0], "digit.png"]):
        with pytest.raises(GossipError, match="expected image files"):
            model.predict(invalid_input)  # type: ignore[arg-type]
    evaluation = model.evaluate(images, [int(label) for label in labels])
    assert evaluation.accuracy == 1.0
    assert evaluation.loss == pytest.approx(-np.log(probabilities.max(axis=1)).mean(), rel=1e-3)
    for invalid_array in (images.astype(np.float32), images[:, :20], np.zeros((0, 28, 28), np.uint8)):
        with pytest.raises(GossipError, match=r"expected uint8\[n, 28, 28, 1\]"):
            model.predict(invalid_array)
    with pytest.raises(GossipError, match="expected 3 whole numbers from 0 to 9"):
        model.evaluate(images, [1, 2, 10])


def test_predict_inverts_dark_on_light_image_files(run: gossip.Run, tmp_path: Path) -> None:
    """A dark digit on paper must be inverted for a model that was trained on light digits."""
    pixels = np.full((28, 28), 255, np.uint8)
    pixels[6:22, 13:15] = 0
    Image.fromarray(pixels).save(tmp_path / "ink.png")
    model = gossip.load_model(run.folder)
    assert (model.predict(tmp_path / "ink.png")[1] == model.predict(255 - pixels)[1]).all()


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda: gossip.train("mnist-mpl"), "no experiment of that name; known by name: .*mnist-mlp"),
        (lambda: gossip.train({"data": {"recipe": "glyph"}, "model": {"preset": "mlp"}}), "did you mean glyphs"),
        (lambda: gossip.experiment(gossip.experiment(DIGITS), {"seed": 2}), "cannot be combined with an Experiment"),
        (lambda: gossip.simulate(DIGITS, preset="moon"), "expected one of lan, wan, home, hostile"),
        (lambda: gossip.simulate(DIGITS, los=0.1), "los: unknown network setting; expected one of .*loss"),
        (lambda: gossip.simulate(DIGITS, loss="5%"), "loss='5%': expected a number from 0 to 1"),
        (lambda: gossip.simulate(DIGITS, speed_spread=0), "speed_spread=0: expected a number from 1 up"),
        (lambda: gossip.simulate(DIGITS, step_s="20ms"), "step_s='20ms': expected a number of seconds above 0"),
        (lambda: gossip.simulate(DIGITS, nodes=0), "nodes=0: expected a whole number from 1 up"),
        (lambda: gossip.train(DIGITS, nodes="2"), "nodes='2': expected a whole number from 1 up"),  # type: ignore[arg-type]
        (lambda: gossip.load_model("nothing"), "no run there"),
        (lambda: gossip.connect("nothing"), "no run there"),
    ],
)
def test_invalid_arguments_raise_a_one_line_error(call: Any, message: str) -> None:
    with pytest.raises(GossipError, match=message) as raised:
        call()
    assert "\n" not in str(raised.value)


def test_simulation_reports_nodes_that_never_exchanged(tmp_path: Path) -> None:
    """The run ends before the nodes average their models.

    The API prints nothing, so the warning must appear in the result, under the key "deviations".
    """
    short = {"train.samples": 2_000}
    short_run = gossip.simulate(DIGITS, short, nodes=3, preset="home", step_s=0.001, folder=tmp_path / "hasty")
    assert any("never exchanged with another" in sentence for sentence in short_run.result["deviations"])


def test_experiment_overrides_may_be_nested(tmp_path: Path) -> None:
    """Overriding one key with a nested dictionary must keep the other keys of that section."""
    for changes in ({"train.batch": 64}, {"train": {"batch": np.int64(64)}}):
        train = gossip.experiment(DIGITS, changes).train
        assert (train.batch, train.samples, train.learning_rate) == (64, 40_000, 0.03)


def test_curves_reports_a_missing_event_log(run: gossip.Run, tmp_path: Path) -> None:
    (tmp_path / "run.json").write_bytes((run.folder / "run.json").read_bytes())
    with pytest.raises(GossipError, match=r"events\.jsonl: cannot be read \("):
        gossip.open_run(tmp_path).curves()


@pytest.mark.slow
def test_documented_examples_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run the code blocks in order with fewer samples, skipping those that need running nodes."""
    pyplot = pytest.importorskip("matplotlib.pyplot")
    pyplot.switch_backend("agg")
    monkeypatch.chdir(tmp_path)
    (tmp_path / "digit.png").write_bytes((CHECKOUT / "docs" / "digit.png").read_bytes())
    text = (CHECKOUT / "docs" / "reference" / "python.md").read_text(encoding="utf-8")
    blocks = re.findall(r"^```python\n(.*?)^```", text, re.MULTILINE | re.DOTALL)
    names: dict[str, Any] = {}
    for block in blocks:
        # tests/system/test_owner.py tests `gossip.connect` against running nodes.
        if "gossip.connect" not in block:
            small = block.replace("400_000", "40_000").replace("nodes=20", "nodes=3")
            exec(compile(small, "docs/reference/python.md", "exec"), names)
    assert len(blocks) >= 6 and names["labels"]
