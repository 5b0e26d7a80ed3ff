"""Tests restarting a command with changed options or data.

Each change must either take effect, or be refused with an error that suggests a working command. "garden" and "yard"
are two folders of pictures.

The commands run in this process, and are stopped just before training would begin.
"""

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
from gossip.builtin.runs.folder import create_folder, read_experiment
from gossip.builtin.runs.model_file import save_model
from gossip.builtin.runs.table_columns import local_table_columns
from gossip.builtin.spec.members_data import count_samples_by_class
from gossip.builtin.training.building import build_experiment_model
from gossip.commands.cli import cli
from gossip.errors import GossipError
from gossip.loop.saving import resuming
from gossip.node.folder import RunFolder
from gossip.swarm.net.tickets import mint
from tests.builtin.backbones import tiny_backbone
from tests.system.own_pictures import draw

LOOPBACK = "tcp://127.0.0.1:0"


class TrainingStartedError(Exception):
    """Raised instead of training, with the settings that training would have used."""


@pytest.fixture(autouse=True)
def workspace(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Create two folders of pictures and a table, and stub out training, peers and the router."""

    def fake_node(live: Any, experiment: Any, options: Any, data: Any, *_: Any) -> None:
        facts = {"experiment": experiment, "run": live.folder.name, "address": live.transport.address}
        counts = count_samples_by_class(data.prepared) if hasattr(data, "prepared") else {}
        raise TrainingStartedError(
            facts | {"options": options, "data": data, "counts": counts, "key": live.transport.key}
        )

    def fake_launcher(experiment: Any, **kwargs: Any) -> Any:
        def run(alone_steps: int) -> None:
            raise TrainingStartedError({"experiment": experiment, "alone_steps": alone_steps, **kwargs})

        return SimpleNamespace(run=run, run_swarm=run)

    def fake_join_swarm(*_: Any) -> Any:
        return SimpleNamespace(swarm_key=b"k" * 32, spec=read_experiment(RunFolder(Path("first"))).canonical())

    monkeypatch.chdir(tmp_path)
    tiny_backbone.install(monkeypatch, tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setattr("gossip.builtin.privacy.gaussian.token_bytes", random.Random(1).randbytes)
    monkeypatch.setattr("gossip.api.Launcher", fake_launcher)
    monkeypatch.setattr("gossip.deploy.local.Launcher", fake_launcher)
    monkeypatch.setattr("gossip.builtin.live.node._TrainingNode", fake_node)
    monkeypatch.setattr("gossip.node.start.BehindRouter", Mock())
    monkeypatch.setattr("gossip.node.start.join_swarm", fake_join_swarm)
    monkeypatch.setattr("gossip.node.folder._environment", dict)  # skip collecting environment details, which is slow
    monkeypatch.setattr("gossip.data.sources.preparing.CHUNKS", 1)
    draw(Path("garden"), {"red": 6, "green": 6})
    draw(Path("yard"), {"red": 5, "grey": 5}, seed=2)
    write_table()
    Path("schema.toml").write_text(
        'classes = [0, 1]\n[columns]\nage = { type = "number", missing = [20] }\n'
        'ward.type = "number"\nlabel.role = "label"'
    )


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
    args = shlex.split(command.replace("OTHER_TICKET", ticket(b"o")).replace("TICKET", ticket()))
    if args[0] == "node" and "--listen" not in args:
        args += ["--listen", LOOPBACK]
    result = CliRunner().invoke(cli, args, standalone_mode=False)
    if not isinstance(result.exception, TrainingStartedError):
        raise result.exception or AssertionError(result.output)
    return SimpleNamespace(**result.exception.args[0], output=" ".join(result.output.split()))


def call(function: Callable[..., object], *arguments: Any, **options: Any) -> Any:
    """Call a function of the Python API, and return the settings that training would use."""
    with pytest.raises(TrainingStartedError) as raised:
        function(*arguments, **options)
    return SimpleNamespace(**raised.value.args[0])


def suggested_command(text: object) -> str:
    """Extract the last command that a message suggests."""
    return str(text).rpartition(": gossip ")[2]


class Change(NamedTuple):
    """A test case that runs the command `first`, and then runs it again with the options `added`.

    `check` must be true for the second start or, if that is refused, for the command that its error suggests.
    """

    first: str
    added: str
    check: Callable[[Any], object]
    is_refused: bool = False


FOUNDER = "node garden --classes blue --time 70s"
JOINER = "node yard --join TICKET"
NODE_FROM_FILE = "node garden.toml"
NODE_OPTION_CHECKS: dict[str, Callable[[Any], object]] = {
    "--listen none": lambda started: not started.address,
    "--advertise 127.0.0.1:9": lambda started: started.address == "127.0.0.1:9",
    "--open-port": lambda started: started.options.open_port,
    "--meet 127.0.0.1:9": lambda started: started.options.meet == ("127.0.0.1:9",),
    "--name ann": lambda started: started.options.name == "ann",
    "--upload 1mbit/s": lambda started: started.experiment.node.upload == "1mbit/s",
    "--share 50%": lambda started: started.data.shared,
    "--fresh": lambda started: started.run in ("garden-2", "yard-2"),
    "--run-dir other": lambda started: started.run == "other",
}
TRAIN_OPTION_CHECKS: dict[str, Callable[[Any], object]] = {
    "--nodes 2": lambda started: started.nodes == 2,
    "--host 127.0.0.2": lambda started: started.host == "127.0.0.2",
    "--alone-steps 7": lambda started: started.alone_steps == 7,
    "--sample 8": lambda started: started.experiment.data.sample == 8,
    "--upload 1mbit/s": lambda started: started.experiment.node.upload == "1mbit/s",
    "--run-dir other": lambda started: started.run_dir == Path("other"),
    "--backbone tiny": lambda started: started.experiment.recipe.backbone == "tiny",
}
PRIVATE_DATA_ARGS = "garden --backbone tiny --epsilon 8"
# The output shows the combined privacy loss of all uses of the data, including the first start with epsilon 8.
PRIVACY_OPTION_CHECKS: dict[str, Callable[[Any], object]] = {
    "--epsilon 4 --total-epsilon 10": lambda started: "epsilon 9.3" in started.output,
    "--delta 1e-5 --total-epsilon 13": lambda started: "delta 1e-05" in started.output,
    "--total-epsilon 20": lambda started: "epsilon 12.2 " in started.output,
}
CHANGES = [
    *(
        Change(f"{command} {PRIVATE_DATA_ARGS}", *case)
        for command in ("node", "train")
        for case in PRIVACY_OPTION_CHECKS.items()
    ),
    Change(
        "node garden --backbone tiny",
        "--epsilon 8",
        lambda started: started.data.guarantee.epsilon == 8,
        is_refused=True,
    ),
    *(Change(first, *case) for first in (FOUNDER, JOINER) for case in NODE_OPTION_CHECKS.items()),
    *(Change(first, *case) for first in ("train garden", "train garden.toml") for case in TRAIN_OPTION_CHECKS.items()),
    Change(
        FOUNDER, "--classes blue,pink", lambda started: "pink" in started.experiment.recipe.classes, is_refused=True
    ),
    Change(
        FOUNDER, "--classes red", lambda started: started.experiment.recipe.classes == ("green", "red"), is_refused=True
    ),
    Change(FOUNDER, "--classes Blue,reds --time '70 s'", lambda started: started.run == "garden"),
    Change(FOUNDER, "--time '10 min'", lambda started: started.experiment.train.time == "10 min", is_refused=True),
    Change(
        "node garden --run-dir a",
        "--time '10 min'",
        lambda started: not started.experiment.train.early_stop_after,
        is_refused=True,
    ),
    Change(FOUNDER, "--backbone tiny", lambda started: started.experiment.recipe.backbone == "tiny", is_refused=True),
    Change(FOUNDER, "--key new.key", lambda started: Path("new.key").exists(), is_refused=True),
    Change(f"{FOUNDER} --secret a", "--secret b", lambda started: Path("b").exists(), is_refused=True),
    Change(FOUNDER, "--as green=blue", lambda started: started.counts == {"red": 6, "blue": 6}),
    Change(f"{FOUNDER} --share 50%", "--share ''", lambda started: not started.data.shared),
    Change("node t.csv", "--label ward", lambda started: started.experiment.recipe.label == "ward", is_refused=True),
    Change(JOINER, "--as grey=blue", lambda started: started.counts == {"red": 5, "blue": 5}),
    Change(JOINER, "--join OTHER_TICKET", lambda started: started.run == "yard-2"),
    Change(
        JOINER,
        "--key new.key",
        lambda started: started.run == "yard-2" and f"--run-dir {Path('runs/yard')}" in started.output,
    ),
    Change(f"{NODE_FROM_FILE} --shard 0", "--shard 1", lambda started: started.options.shard == 1, is_refused=True),
    Change(NODE_FROM_FILE, "--data-dir yard", lambda started: started.experiment.node.data_dir == "yard"),
    Change(
        f"{NODE_FROM_FILE} --run-dir a",
        "--backbone tiny",
        lambda started: started.experiment.recipe.backbone == "tiny",
        is_refused=True,
    ),
    Change("train t.csv", "--label ward", lambda started: local_table_columns(started.experiment.recipe)[1] == "ward"),
    Change("node t.csv", "--group age", lambda started: "groups by age" in started.output, is_refused=True),
    Change("train t.csv", "--group age", lambda started: "groups by age" in started.output),
    Change("node t.csv", "--schema schema.toml", lambda started: "codes for a missing value" in started.output),
    Change("train t.csv", "--schema schema.toml", lambda started: "codes for a missing value" in started.output),
    Change("node t.csv --group age", "--name ann", lambda started: "groups by age" in started.output),
    Change("train garden", "--init trained", lambda started: started.experiment.model.init_sha256),
    Change("train garden.toml", "--data-dir yard", lambda started: started.experiment.node.data_dir == "yard"),
]
PER_PROCESS_OPTIONS = {"--json", "--stay", "--detach", "--without-epsilon"}  # not saved in the run


@pytest.mark.parametrize(
    ("command", "functions"), [("node", (gossip.begin, gossip.join)), ("train", (gossip.train,))], ids=["node", "train"]
)
def test_change_cases_cover_every_option(command: str, functions: tuple[Callable[..., object], ...]) -> None:
    options = [
        parameter
        for parameter in cli.commands[command].params
        if isinstance(parameter, click.Option) and not parameter.hidden
    ]
    covered = {change.added.split()[0] for change in CHANGES if change.first.startswith(command)}
    assert {option.opts[0] for option in options} - PER_PROCESS_OPTIONS == covered
    arguments = {name for function in functions for name in inspect.signature(function).parameters}
    api_only = {"source", "data", "labels", "folder", "on_ticket", "on_progress"}
    assert arguments - api_only <= {option.name for option in options}


@pytest.mark.slow
@pytest.mark.parametrize("change", CHANGES, ids=lambda change: f"{change.first} + {change.added}")
def test_changed_option_is_applied_or_refused_with_advice(change: Change) -> None:
    if ".toml" in change.first:
        start("train garden")
    experiment = start(change.first).experiment
    restart = f"{change.first} {change.added}"
    if "--init" in restart:
        model = build_experiment_model(experiment)
        save_model(create_folder(experiment, Path("trained")), model, model.init(1), experiment)
    if change.is_refused:
        with pytest.raises(GossipError) as refusal:
            start(restart)
        assert "resuming" in start(change.first).output
        restart = suggested_command(refusal.value)
    assert change.check(start(restart))


@pytest.mark.parametrize("command", ["node", "train"])
def test_data_argument_conflicts_with_data_dir_option(command: str) -> None:
    with pytest.raises(click.UsageError, match=f"gossip {command} FOLDER"):
        start(f"{command} garden --data-dir yard")


@pytest.mark.slow
@pytest.mark.parametrize("restart", ["node garden", "node --run-dir runs/garden", "node runs/garden/spec.toml --fresh"])
def test_private_member_stays_private(restart: str) -> None:
    """A node that was started with differential privacy keeps it after a restart without --epsilon."""
    before = start(f"node {PRIVATE_DATA_ARGS}").data.shared
    assert start(restart).data.shared == start(restart).data.shared == before != ()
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
def test_unsupported_privacy_options_are_refused(command: str, error: str) -> None:
    with pytest.raises(GossipError, match=error):
        start(command)
    assert not Path("state").exists()


def test_restart_reports_saved_options() -> None:
    start(f"{FOUNDER} --share 50%")
    assert "--share 50% is kept" in start(FOUNDER).output


def test_sharing_warns_which_text_values_peers_see() -> None:
    Path("t.csv").write_text("age,site,label\n" + "".join(f"{n},north,{n % 2}\n" for n in range(20)))
    assert "these category values: site: north" in start("node t.csv --share 10%").output


@pytest.mark.parametrize(
    ("option", "text"), [("", "your samples stay on"), ("--share 10%", "of your samples go to all")]
)
def test_start_says_what_happens_to_the_samples(option: str, text: str) -> None:
    """The line follows the one about category values, so a pronoun would seem to mean those."""
    Path("t.csv").write_text("age,site,label\n" + "".join(f"{n},north,{n % 2}\n" for n in range(20)))
    assert text in start(f"node t.csv {option}").output


def test_new_port_that_is_taken_is_refused() -> None:
    start(FOUNDER)
    with socket.create_server(("127.0.0.1", 0)) as other, pytest.raises(GossipError, match="cannot be used"):
        start(f"{FOUNDER} --listen 127.0.0.1:{other.getsockname()[1]}")


DATA_EDITS: dict[str, tuple[str, Callable[[], object]]] = {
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


@pytest.mark.parametrize("edit", DATA_EDITS)
def test_saved_experiment_picks_up_changed_data(edit: str) -> None:
    data, change = DATA_EDITS[edit]
    before = start(f"train {data}").experiment
    saved = Path(data).with_suffix(".toml")
    saved.write_text(saved.read_text().replace("learning_rate = 0.02", "learning_rate = 0.03"))
    assert not start(f"train {saved}").output
    change()
    started = start(f"train {saved}")
    assert started.experiment.recipe.files == start(f"train {data}").experiment.recipe.files != before.recipe.files
    assert "has changed" in started.output and started.experiment.train.learning_rate == 0.03
    assert call(gossip.train, saved).experiment == started.experiment
    assert call(gossip.train, before).experiment.recipe == started.experiment.recipe


def test_saved_experiment_keeps_its_backbone_and_works_after_data_folder_moves() -> None:
    start("train garden --backbone tiny")
    shutil.move("yard/grey", "garden")
    recipe = start("train garden.toml").experiment.recipe
    assert (recipe.backbone, recipe.classes) == ("tiny", ("green", "grey", "red"))
    shutil.move("garden", "moved")
    assert "no longer there" in start("train garden.toml").output


def test_prepared_data_without_origin_warns_it_may_be_stale() -> None:
    Path(start("train garden").experiment.data.recipe).with_name("origin.json").unlink()
    assert "if they have changed: gossip train DATA" in start("train garden.toml").output


def test_resumed_run_keeps_its_original_shared_data() -> None:
    start("train garden")
    start(NODE_FROM_FILE)
    Path("garden/red/IMG_0.png").touch()
    assert start(NODE_FROM_FILE).run == "garden"
    shutil.move("yard/grey", "garden")
    assert "keeps the data that it began with" in start("node --run-dir runs/garden").output
    started = start(NODE_FROM_FILE)
    assert (
        started.run == "garden-2"
        and "differs in the data" in started.output
        and "grey" in started.experiment.recipe.classes
    )


@pytest.mark.slow
@pytest.mark.parametrize("names_data", [True, False])
@pytest.mark.parametrize("edit", DATA_EDITS)
def test_restarted_member_reads_its_data_again(edit: str, names_data: bool) -> None:
    """`names_data` says whether the restart command has the DATA argument, or only --run-dir."""
    data, change = DATA_EDITS[edit]
    before = start(f"node {data}")
    restart = f"node {data}" if names_data else f"node --run-dir runs/{before.run}"
    change()
    if edit == "column removed":
        with pytest.raises(GossipError, match=r"no column 'ward'.*t\.csv.* --fresh"):
            start(restart)
        return
    started = start(restart)
    assert started.key == before.key
    if edit.startswith(("class", "column")):
        assert f"without them: {'class white' if data == 'garden' else 'column dose'}. For a new run" in started.output
    else:
        assert (
            started.counts == start(f"node {data} --fresh").counts != before.counts
            and "not learnt" not in started.output
        )


def test_suggested_command_includes_saved_options() -> None:
    start("node garden --classes blue --time 70s")
    with pytest.raises(GossipError, match="--classes blue --fresh"):
        start("node garden --time 1h")
    with pytest.raises(GossipError, match="--time 70s --fresh"):
        start("node garden --classes blue,pink")


def test_saved_class_mapping_applies_to_new_photos() -> None:
    start(f"{JOINER} --as grey=blue")
    draw(Path("yard"), {"grey": 8}, seed=4)
    shutil.rmtree("yard/red")
    assert start("node --run-dir runs/yard").counts == {"blue": 8}


def test_python_api_restart_applies_or_refuses_changes(capsys: pytest.CaptureFixture[str]) -> None:
    options = {"on_ticket": print, "listen": LOOPBACK, "classes": ["blue"], "time": "70 s", "folder": "runs/garden"}
    before = call(gossip.begin, "garden", **options)
    draw(Path("garden"), {"blue": 5}, seed=4)
    started = call(gossip.begin, "garden", **options)
    assert started.key == before.key and started.counts["blue"] == 5
    for name, value in {"classes": ["pink"], "time": "1 h", "backbone": "tiny"}.items():
        with pytest.raises(GossipError, match=f"{name}.*another folder"):
            gossip.begin("garden", **options | {name: value})
    assert call(gossip.begin, "garden", **options | {"folder": None, "time": "1 h"}).experiment.train.time == "1 h"
    assert "train.time; so a new run begins" in capsys.readouterr().err


def test_missing_data_error_suggests_a_command() -> None:
    shutil.rmtree(start(FOUNDER).data.prepared.folder)
    Path("garden").rename("moved")
    with pytest.raises(GossipError, match="name the data: gossip node DATA --run-dir runs"):
        start("node --run-dir runs/garden")


def test_user_loop_does_not_resume_builtin_trainer_run() -> None:
    experiment = start(FOUNDER).experiment
    assert not resuming._is_resumable(Path("runs/garden"), experiment, "a swarm", lambda names: bool(names[-1]), True)
