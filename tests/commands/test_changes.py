"""Tests that a change of options or data between two starts is applied, or refused with a command that works.

The commands run in this process, and are stopped just before training would begin.
"""

from __future__ import annotations

import inspect
import random
import shlex
import shutil
import socket
import time
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple
from unittest.mock import Mock

import click
import pytest
from click.testing import CliRunner

import gossip
from gossip.cli import cli
from gossip.errors import GossipError
from gossip.loop import resuming
from gossip.net.tickets import mint
from gossip.runs import RunFolder
from gossip.runs.table_columns import columns_here
from gossip.spec.members_data import counted
from gossip.training.building import model_of
from tests.backbones import tiny_backbone
from tests.system.own_pictures import draw

HERE = "tcp://127.0.0.1:0"


class BeganError(Exception):
    """Raised instead of training, with the settings that training would have used."""


@pytest.fixture(autouse=True)
def desk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Create two folders of pictures and a table, and stub out training, peers and the router."""

    def node(live: Any, options: Any, data: Any, *_: Any) -> None:
        facts = {"experiment": live.entry.experiment, "run": live.folder.name, "address": live.transport.address}
        counts = counted(data.prepared) if hasattr(data, "prepared") else {}
        raise BeganError(facts | {"options": options, "data": data, "counts": counts, "key": live.transport.key})

    def launcher(experiment: Any, **given: Any) -> Any:
        def run(alone_steps: int) -> None:
            raise BeganError({"experiment": experiment, "alone_steps": alone_steps, **given})

        return SimpleNamespace(run=run, play=run)

    def welcome(*_: Any) -> Any:
        return SimpleNamespace(swarm_key=b"k" * 32, spec=RunFolder(Path("first")).experiment().canonical())

    monkeypatch.chdir(tmp_path)
    tiny_backbone.install(monkeypatch, tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setattr("gossip.privacy.gaussian.token_bytes", random.Random(1).randbytes)
    monkeypatch.setattr("gossip.api.Launcher", launcher)
    monkeypatch.setattr("gossip.deploy.local.Launcher", launcher)
    monkeypatch.setattr("gossip.live.node._TrainingNode", node)
    monkeypatch.setattr("gossip.live.node_start.BehindRouter", Mock())
    monkeypatch.setattr("gossip.live.node_start.join_swarm", welcome)
    monkeypatch.setattr("gossip.runs.folder._environment", dict)  # slow
    monkeypatch.setattr("gossip.data.sources.preparing.CHUNKS", 1)
    draw(Path("garden"), {"red": 6, "green": 6})
    draw(Path("yard"), {"red": 5, "grey": 5}, seed=2)
    write_table()


def write_table(rows: int = 40, columns: str = "age ward label") -> None:
    table = [{"age": 20 + n, "dose": n % 7, "ward": n // 2 % 2, "label": n % 2} for n in range(rows)]
    lines = [columns.split(), *([str(row[name]) for name in columns.split()] for row in table)]
    Path("t.csv").write_text("".join(",".join(line) + "\n" for line in lines))


def ticket(key: bytes = b"k") -> str:
    return mint(key * 32, [("127.0.0.1:1", b"p" * 32)], now=time.time()).text()


def start(command: str) -> Any:
    """Run a command, and return the settings that training would use, plus its `output`. Errors propagate."""
    if "TICKET" in command and not Path("first").exists():
        start("node garden --classes blue --run-dir first")
    words = shlex.split(command.replace("OTHER_TICKET", ticket(b"o")).replace("TICKET", ticket()))
    if words[0] == "node" and "--listen" not in words:
        words += ["--listen", HERE]
    result = CliRunner().invoke(cli, words, standalone_mode=False)
    if not isinstance(result.exception, BeganError):
        raise result.exception or AssertionError(result.output)
    return SimpleNamespace(**result.exception.args[0], said=" ".join(result.output.split()))


def call(function: Callable[..., object], *arguments: Any, **options: Any) -> Any:
    with pytest.raises(BeganError) as began:
        function(*arguments, **options)
    return SimpleNamespace(**began.value.args[0])


def advice(text: object) -> str:
    """Extract the last command that a message suggests."""
    return str(text).rpartition(": gossip ")[2]


class Change(NamedTuple):
    """A test case that runs the command `first`, and then runs it again with the options `added`.

    `check` must be true for the second start or, if that is refused, for the command that its error suggests.
    """

    first: str
    added: str
    holds: Callable[[Any], object]
    is_refused: bool = False


FOUNDER, JOINER, OF_FILE = "node garden --classes blue --time 70s", "node yard --join TICKET", "node garden.toml"
OF_ANY_MEMBER: dict[str, Callable[[Any], object]] = {
    "--listen none": lambda now: not now.address,
    "--advertise 127.0.0.1:9": lambda now: now.address == "127.0.0.1:9",
    "--open-port": lambda now: now.options.open_port,
    "--meet 127.0.0.1:9": lambda now: now.options.meet == ("127.0.0.1:9",),
    "--name ann": lambda now: now.options.name == "ann",
    "--upload 1mbit/s": lambda now: now.experiment.node.upload == "1mbit/s",
    "--share 50%": lambda now: now.data.shared,
    "--fresh": lambda now: now.run in ("garden-2", "yard-2"),
    "--run-dir other": lambda now: now.run == "other",
}
OF_ANY_TRAINING: dict[str, Callable[[Any], object]] = {
    "--nodes 2": lambda now: now.nodes == 2,
    "--host 127.0.0.2": lambda now: now.host == "127.0.0.2",
    "--alone-steps 7": lambda now: now.alone_steps == 7,
    "--sample 8": lambda now: now.experiment.data.sample == 8,
    "--upload 1mbit/s": lambda now: now.experiment.node.upload == "1mbit/s",
    "--run-dir other": lambda now: now.run_dir == Path("other"),
    "--backbone tiny": lambda now: now.experiment.recipe.backbone == "tiny",
}
PRIVATE = "garden --backbone tiny --epsilon 8"
OF_ANY_BUDGET: dict[str, Callable[[Any], object]] = {
    "--epsilon 4 --total-epsilon 10": lambda now: "epsilon 9.3" in now.said,
    "--delta 1e-5 --total-epsilon 13": lambda now: "delta 1e-05" in now.said,
    "--total-epsilon 20": lambda now: "epsilon 8 " in now.said and "spends nothing" in now.said,
}
CHANGES = [
    *(Change(f"{command} {PRIVATE}", *each) for command in ("node", "train") for each in OF_ANY_BUDGET.items()),
    Change("node garden --backbone tiny", "--epsilon 8", lambda now: now.data.guarantee.epsilon == 8, True),
    *(Change(first, *each) for first in (FOUNDER, JOINER) for each in OF_ANY_MEMBER.items()),
    *(Change(first, *each) for first in ("train garden", "train garden.toml") for each in OF_ANY_TRAINING.items()),
    Change(FOUNDER, "--classes blue,pink", lambda now: "pink" in now.experiment.recipe.classes, True),
    Change(FOUNDER, "--classes red", lambda now: now.experiment.recipe.classes == ("green", "red"), True),
    Change(FOUNDER, "--classes Blue,reds --time '70 s'", lambda now: now.run == "garden"),
    Change(FOUNDER, "--time '10 min'", lambda now: now.experiment.train.time == "10 min", True),
    Change("node garden --run-dir a", "--time '10 min'", lambda now: not now.experiment.train.early_stop_after, True),
    Change(FOUNDER, "--backbone tiny", lambda now: now.experiment.recipe.backbone == "tiny", True),
    Change(FOUNDER, "--key new.key", lambda now: Path("new.key").exists(), True),
    Change(f"{FOUNDER} --secret a", "--secret b", lambda now: Path("b").exists(), True),
    Change(FOUNDER, "--as green=blue", lambda now: now.counts == {"red": 6, "blue": 6}),
    Change(f"{FOUNDER} --share 50%", "--share ''", lambda now: not now.data.shared),
    Change("node t.csv", "--label ward", lambda now: now.experiment.recipe.label == "ward", True),
    Change(JOINER, "--as grey=blue", lambda now: now.counts == {"red": 5, "blue": 5}),
    Change(JOINER, "--join OTHER_TICKET", lambda now: now.run == "yard-2"),
    Change(JOINER, "--key new.key", lambda now: now.run == "yard-2" and f"--run-dir {Path('runs/yard')}" in now.said),
    Change(f"{OF_FILE} --shard 0", "--shard 1", lambda now: now.options.shard == 1, True),
    Change(OF_FILE, "--data-dir yard", lambda now: now.experiment.node.data_dir == "yard"),
    Change(f"{OF_FILE} --run-dir a", "--backbone tiny", lambda now: now.experiment.recipe.backbone == "tiny", True),
    Change("train t.csv", "--label ward", lambda now: columns_here(now.experiment.recipe)[1] == "ward"),
    Change("train garden", "--init trained", lambda now: now.experiment.model.init_sha256),
    Change("train garden.toml", "--data-dir yard", lambda now: now.experiment.node.data_dir == "yard"),
]
OF_ONE_PROCESS = {"--json", "--stay", "--detach"}  # these affect only the current process, and are not saved in the run


@pytest.mark.parametrize(
    ("command", "functions"), [("node", (gossip.begin, gossip.join)), ("train", (gossip.train,))], ids=["node", "train"]
)
def test_the_table_has_every_option(command: str, functions: tuple[Callable[..., object], ...]) -> None:
    options = [each for each in cli.commands[command].params if isinstance(each, click.Option) and not each.hidden]
    tried = {change.added.split()[0] for change in CHANGES if change.first.startswith(command)}
    assert {option.opts[0] for option in options} - OF_ONE_PROCESS == tried
    arguments = {name for function in functions for name in inspect.signature(function).parameters}
    others = {"source", "data", "labels", "folder", "on_ticket", "on_progress"}
    assert arguments - others <= {option.name for option in options}


@pytest.mark.parametrize("change", CHANGES, ids=lambda change: f"{change.first} + {change.added}")
def test_a_changed_option(change: Change) -> None:
    if ".toml" in change.first:
        start("train garden")
    experiment, again = start(change.first).experiment, f"{change.first} {change.added}"
    if "--init" in again:
        model = model_of(experiment)
        RunFolder.create(experiment, Path("trained")).save_model(model, model.init(1), experiment)
    if change.is_refused:
        with pytest.raises(GossipError) as refusal:
            start(again)
        assert "resuming" in start(change.first).said
        again = advice(refusal.value)
    assert change.holds(start(again))


@pytest.mark.parametrize("command", ["node", "train"])
def test_data_cannot_be_named_twice(command: str) -> None:
    with pytest.raises(click.UsageError, match=f"gossip {command} FOLDER"):
        start(f"{command} garden --data-dir yard")


@pytest.mark.parametrize("restart", ["node garden", "node --run-dir runs/garden", "node runs/garden/spec.toml --fresh"])
def test_a_private_member_stays_private(again: str) -> None:
    before = start(f"node {PRIVATE}").data.shared
    assert start(again).data.shared == start(again).data.shared == before != ()
    with pytest.raises(GossipError, match="began with --epsilon"):
        start("node garden --share 50% --run-dir runs/garden")


@pytest.mark.parametrize(
    ("command", "error"),
    [
        *((f"node t.csv --epsilon {value}", "expected a positive number") for value in ("0", "-1", "nan", "inf")),
        ("train t.csv --epsilon 8 --delta 1", "expected a probability"),
        ("train t.csv --delta 1e-6", "add --epsilon"),
        ("node t.csv --epsilon 8 --share 1%", "leave one of them out"),
        ("node garden --epsilon 8 --backbone none", "no private method"),
        ("node yard --join TICKET --epsilon 8", "no private method"),
        ("node --join TICKET --epsilon 8", "no private method"),
        ("train mnist-mlp --epsilon 8", "no private method"),
    ],
)
def test_privacy_that_cannot_be_had_is_refused(command: str, error: str) -> None:
    with pytest.raises(GossipError, match=error):
        start(command)
    assert not Path("state").exists()


def test_an_option_that_is_kept_is_named() -> None:
    start(f"{FOUNDER} --share 50%")
    assert "--share 50% is kept" in start(FOUNDER).said


def test_a_member_that_shares_is_told_which_words_others_see() -> None:
    Path("t.csv").write_text("age,site,label\n" + "".join(f"{n},north,{n % 2}\n" for n in range(20)))
    assert "these words: site: north" in start("node t.csv --share 10%").said


def test_a_new_port_that_is_taken_is_refused() -> None:
    start(FOUNDER)
    with socket.create_server(("127.0.0.1", 0)) as other, pytest.raises(GossipError, match="cannot be used"):
        start(f"{FOUNDER} --listen 127.0.0.1:{other.getsockname()[1]}")


EDITS: dict[str, tuple[str, Callable[[], object]]] = {
    "photos added": ("garden", lambda: draw(Path("garden"), {"red": 9}, seed=3)),
    "photo removed": ("garden", lambda: Path("garden/red/IMG_0.png").unlink()),
    "photo moved": ("garden", lambda: Path("garden/red/IMG_0.png").rename("garden/green/IMG_9.png")),
    "class added": ("garden", lambda: shutil.move("yard/grey", "garden/white")),
    "class renamed": ("garden", lambda: shutil.move("garden/red", "garden/white")),
    "rows added": ("t.csv", lambda: write_table(50)),
    "rows removed": ("t.csv", lambda: write_table(30)),
    "column added": ("t.csv", lambda: write_table(columns="age dose ward label")),
    "column removed": ("t.csv", lambda: write_table(columns="age label")),
}


@pytest.mark.parametrize("edit", EDITS)
def test_a_saved_experiment_trains_on_the_data_as_they_are_now(edit: str) -> None:
    data, change = EDITS[edit]
    before, saved = start(f"train {data}").experiment, Path(data).with_suffix(".toml")
    saved.write_text(saved.read_text().replace("learning_rate = 0.02", "learning_rate = 0.03"))
    assert not start(f"train {saved}").said
    change()
    now = start(f"train {saved}")
    assert now.experiment.recipe.files == start(f"train {data}").experiment.recipe.files != before.recipe.files
    assert "has changed" in now.said and now.experiment.train.learning_rate == 0.03
    assert call(gossip.train, saved).experiment == now.experiment
    assert call(gossip.train, before).experiment.recipe == now.experiment.recipe


def test_a_saved_experiment_keeps_its_backbone_and_outlives_its_folder() -> None:
    start("train garden --backbone tiny")
    shutil.move("yard/grey", "garden")
    recipe = start("train garden.toml").experiment.recipe
    assert (recipe.backbone, recipe.classes) == ("tiny", ("green", "grey", "red"))
    shutil.move("garden", "moved")
    assert "no longer there" in start("train garden.toml").said


def test_a_copy_of_unknown_origin_is_called_a_copy() -> None:
    Path(start("train garden").experiment.data.recipe).with_name("origin.json").unlink()
    assert "if they have changed: gossip train DATA" in start("train garden.toml").said


def test_a_run_on_shared_data_keeps_them_and_says_so() -> None:
    start("train garden")
    start(OF_FILE)
    Path("garden/red/IMG_0.png").touch()
    assert start(OF_FILE).run == "garden"
    shutil.move("yard/grey", "garden")
    assert "keeps the data that it began with" in start("node --run-dir runs/garden").said
    now = start(OF_FILE)
    assert now.run == "garden-2" and "differs in the data" in now.said and "grey" in now.experiment.recipe.classes


@pytest.mark.parametrize("names_data", [True, False])
@pytest.mark.parametrize("edit", EDITS)
def test_a_restarted_member_reads_its_data_again(edit: str, names_data: bool) -> None:
    data, change = EDITS[edit]
    before = start(f"node {data}")
    again = f"node {data}" if names_data else f"node --run-dir runs/{before.run}"
    change()
    if edit == "column removed":
        with pytest.raises(GossipError, match=r"no column 'ward'.*t\.csv.* --fresh"):
            start(again)
        return
    now = start(again)
    assert now.key == before.key
    if edit.startswith(("class", "column")):
        assert f"without them: {'class white' if data == 'garden' else 'column dose'}. For a new run" in now.said
    else:
        assert now.counts == start(f"node {data} --fresh").counts != before.counts and "not learnt" not in now.said


def test_the_command_for_a_new_run_keeps_what_was_not_typed_again() -> None:
    start("node garden --classes blue --time 70s")
    with pytest.raises(GossipError, match="--classes blue --fresh"):
        start("node garden --time 1h")
    with pytest.raises(GossipError, match="--time 70s --fresh"):
        start("node garden --classes blue,pink")


def test_a_joiner_s_answers_hold_for_new_photos() -> None:
    start(f"{JOINER} --as grey=blue")
    draw(Path("yard"), {"grey": 8}, seed=4)
    shutil.rmtree("yard/red")
    assert start("node --run-dir runs/yard").counts == {"blue": 8}


def test_a_restart_from_python(capsys: pytest.CaptureFixture[str]) -> None:
    same = {"on_ticket": print, "listen": HERE, "classes": ["blue"], "time": "70 s", "folder": "runs/garden"}
    before = call(gossip.begin, "garden", **same)
    draw(Path("garden"), {"blue": 5}, seed=4)
    now = call(gossip.begin, "garden", **same)
    assert now.key == before.key and now.counts["blue"] == 5
    for name, value in {"classes": ["pink"], "time": "1 h", "backbone": "tiny"}.items():
        with pytest.raises(GossipError, match=f"{name}.*another folder"):
            gossip.begin("garden", **same | {name: value})
    assert call(gossip.begin, "garden", **same | {"folder": None, "time": "1 h"}).experiment.train.time == "1 h"
    assert "train.time; so a new run begins" in capsys.readouterr().err


def test_a_run_that_moved_without_its_data_says_how_to_name_them() -> None:
    shutil.rmtree(start(FOUNDER).data.prepared.folder)
    Path("garden").rename("moved")
    with pytest.raises(GossipError, match="name the data: gossip node DATA --run-dir runs"):
        start("node --run-dir runs/garden")


def test_a_users_loop_passes_over_a_run_of_the_built_in_trainer() -> None:
    experiment = start(FOUNDER).experiment
    assert not resuming._fits(Path("runs/garden"), experiment, "a swarm", lambda names: bool(names[-1]))
