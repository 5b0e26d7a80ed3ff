"""Reads each kind of stored file into plain values.

A question names a function of this module and its arguments, such as "checkpoint runs/first". The function's result is
the answer. Each earlier release recorded its answers when its files were created, and the tests compare them with the
current version's answers. When the code moves, a reader follows it. Its answers must stay the same.
"""

import contextlib
import hashlib
import json
import re
import shlex
import shutil
import tempfile
from collections.abc import Iterator
from dataclasses import replace
from datetime import date
from pathlib import Path
from typing import Any
from unittest.mock import patch

import msgspec
import numpy as np
from click.testing import CliRunner

from tests.released.archives import with_placeholders

# These keys are left out of answers. They hold times that depend on the clock or on a file's date, and a list whose
# order depends on rounding.
UNSTABLE_KEYS = {"heard_s", "last_event", "mistakes"}


def answer(question: str) -> Any:
    reader, *arguments = shlex.split(question)
    return plain(globals()[reader](*arguments))


def plain(values: Any) -> Any:
    """Convert values to JSON data, with a digest for each array and placeholders for this folder and for ports."""
    text = msgspec.json.encode(values, enc_hook=_encode).decode()
    return json.loads(
        with_placeholders(text, Path.cwd()),
        object_hook=lambda fields: {key: value for key, value in fields.items() if key not in UNSTABLE_KEYS},
    )


def _encode(value: Any) -> str:
    if isinstance(value, np.ndarray):
        return f"{value.dtype}{list(value.shape)} {hashlib.sha256(value.tobytes()).hexdigest()[:16]}"
    if isinstance(value, Path):
        return str(value)
    raise NotImplementedError(type(value))


def read_json(path: str | Path) -> Any:
    return json.loads(Path(path).read_text(encoding="utf-8"))


def output(*args: str, stdin: str | None = None) -> str:
    """Run a command in this process, assert that it succeeds, and return its standard output."""
    from gossip.commands.cli import cli

    result = CliRunner().invoke(cli, args, input=stdin, catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.stdout


def gossip(*args: str) -> Any:
    """Run a command with --json, and return the parsed result."""
    return json.loads(output(*args, "--json").splitlines()[-1])


# -- Since 57cecc6 ----------------------------------------------------------------------------------


def experiment(path: str) -> Any:
    from gossip.builtin.spec import load

    spec = load(Path(path))
    return {"hash": spec.hash.hex(), "values": spec}


def run(path: str) -> Any:
    from gossip.node.folder import RunFolder
    from gossip.node.observe import read_events
    from gossip.node.swarmfile import read_swarm_file

    folder = RunFolder.open(Path(path))
    events = list(read_events(folder.events))
    return {"hash": folder.description().hash.hex(), "events": len(events), "swarm": read_swarm_file(folder.path)}


def checkpoint(run: str) -> Any:
    from gossip.node.checkpoint import Checkpoints

    return Checkpoints(Path(run, "checkpoints")).load()


def model(path: str) -> Any:
    from gossip.builtin.models.portable import read

    portable = read(Path(path))
    names = ("x", "classes", "mean", "std", "columns", "label", "dtype", "backbone", "backbone_sha256")
    names += ("formats", "privacy", "calibration")
    return {name: getattr(portable, name) for name in names}


def samples(recipe: str) -> Any:
    from gossip.data.recipes import read_recipe
    from gossip.data.store import load_dataset

    parsed_recipe = read_recipe(Path(recipe))
    loaded = load_dataset(parsed_recipe, str(Path(recipe).parent))
    # The recorded digests are of uint16 labels.
    labels = {name: getattr(loaded, name).astype(np.uint16) for name in ("train_labels", "test_labels")}
    return {"recipe": parsed_recipe, "samples": replace(loaded, **labels)}


def owner_key(path: str) -> str:
    from gossip.swarm.identity.owner import load_owner_key

    return load_owner_key(Path(path)).public


def ticket(path: str) -> Any:
    from gossip.swarm.net.tickets import parse_ticket

    return parse_ticket(Path(path).read_text(encoding="utf-8"))


def promoted(sweep: str) -> Any:
    """Return the experiment that `gossip sweep promote` writes for a sweep's best trial."""
    output("sweep", "promote", sweep, "promoted.toml")
    return experiment("promoted.toml")


def exported(run: str) -> Any:
    """Return the inputs and outputs of a new ONNX export, which users' programs rely on."""
    from onnx import helper, load
    from onnx.reference import ReferenceEvaluator

    printed = gossip("export", "--onnx", run, "exported.onnx")
    network = load("exported.onnx")
    (source,) = network.graph.input
    shape = [side.dim_value or 1 for side in source.type.tensor_type.shape.dim]
    dtype = helper.tensor_dtype_to_np_dtype(source.type.tensor_type.elem_type)
    values = np.arange(np.prod(shape)).reshape(shape).astype(dtype)
    (logits,) = ReferenceEvaluator(network).run(None, {source.name: values})
    names = [item.name for item in (source, *network.graph.output)]
    metadata = {
        key: [json.loads(entry.value) for entry in network.metadata_props if entry.key == key]
        for key in ("formats", "offsets")
    }
    return {"names": names, "classes": printed["classes"], "logits": logits.tolist(), **metadata}


# -- Since 8b88276 ----------------------------------------------------------------------------------


def queue() -> Any:
    from gossip.apps.queue.store import Store

    with Store() as store:
        return [job.to_dict() | {"environment": store.environment(job.id)} for job in store.jobs()]


def board_client() -> Any:
    """Return an HTTP client that is logged in to the web dashboard of `runs/` with its stored key."""
    from starlette.testclient import TestClient

    from gossip.apps.board.access import board_key
    from gossip.apps.board.app import application

    key = board_key(Path("runs"))
    client = TestClient(application(Path("runs"), key), headers={"X-Gossip-Board": "1"})
    client.get("/", params={"key": key}).raise_for_status()
    return client


def board_notes(run: str) -> Any:
    """Return the dashboard's login cookies, and the user's annotations of a run ("marks")."""
    client = board_client()
    return {"cookies": dict(client.cookies), "marks": client.get("/api/run", params={"id": run}).json()["marks"]}


def deployment(name: str) -> Any:
    from gossip.deploy.planning.measured import read_measured
    from gossip.deploy.ssh.deployment import StateFolder
    from gossip.deploy.ssh.hostfile import read_hostfile

    return {
        "state": StateFolder(Path("deployments"), name).load(),
        "measured": read_measured(Path("deployments", name, "measured.json")),
        "hostfile": read_hostfile(Path("hosts")),
    }


def saved_loop(path: str) -> Any:
    """Load the checkpoint of a PyTorch training loop, and return its swarm membership and its state."""
    from tests.released.torch_loop import Loop

    loop = Loop()
    return {"member": loop.load(path), "state": loop.state()}


# -- Since b820ec1 ----------------------------------------------------------------------------------


def identity() -> Any:
    """Return the stored identity, and the identity that its recovery phrase restores on an empty disk."""
    from gossip.swarm.identity.person import identity_file, read_person

    stored = read_person()
    backup = identity_file().rename("identity.kept")
    output("identity", "--restore", stdin=stored.phrase)
    secrets = [person.node_secret(b"swarm id", 1) for person in (stored, read_person())]
    backup.replace(identity_file())
    return {"name": stored.name, "phrase": stored.phrase, "node_secrets": secrets}


@contextlib.contextmanager
def time_of_publication() -> Iterator[None]:
    """Set the clock to when the entries in `directory/` were signed, since they expire within a month."""
    # The key "made" holds the time at which an entry was signed.
    signed_at = max(read_json(path)["made"] for path in Path("directory").glob("*.json"))
    with patch("time.time", return_value=signed_at + 1):
        yield


def directory() -> Any:
    """Return the valid entries of the stored directory of public runs, the refused entries, and its access key."""
    from gossip.apps.directory.client import trainings
    from gossip.commands.directory import _load_or_create_key

    refused: list[str] = []
    with time_of_publication():
        entries = trainings("directory", say=refused.append)
    return {"entries": entries, "refused": refused, "key": _load_or_create_key(Path("directory.key"))}


def volunteer() -> Any:
    from gossip.apps.volunteer import runs, settings, traffic

    folder = settings.state_folder()
    day = date.fromisoformat(max(read_json(folder / "traffic.json")))
    return {
        "settings": settings.load_volunteer_settings(folder),
        "traffic": traffic.TrafficLog(folder / "traffic.json").usage("month", day),
        "runs": runs.RunStore(folder / "runs").joined_runs(str(Path("directory").absolute())),
    }


# -- Since b17fee4 ----------------------------------------------------------------------------------


def cached_photo(run: str, photo: str) -> Any:
    """Return a photo's cached features, and the model's prediction. The feature extractor's weights are not needed."""
    from gossip import load_model
    from gossip.builtin.backbones.cache import FeatureCache
    from gossip.builtin.backbones.catalog import find_backbone

    trained = load_model(run)
    features = FeatureCache(find_backbone(trained.backbone)).get(Path(photo).read_bytes())
    return {"features": features, "probabilities": trained.predict(features[None])[1].tolist()}


# -- Since a4f7bdc ----------------------------------------------------------------------------------


def ledger() -> Any:
    """Return the records of all differentially private data releases, and the total privacy budget that they spent.

    Samples and sets of hashes are converted to arrays, which `plain` replaces by digests.
    """
    from gossip.builtin.privacy import ledger

    def with_arrays(value: Any) -> Any:
        if isinstance(value, msgspec.Struct):
            return {name: with_arrays(item) for name, item in msgspec.structs.asdict(value).items()}
        if isinstance(value, frozenset):
            return np.frombuffer(b"".join(sorted(value)), np.uint8)
        if isinstance(value, dict) and all(isinstance(key, bytes) for key in value):  # counts by hash
            return with_arrays(frozenset(key + count.to_bytes(4) for key, count in value.items()))
        if isinstance(value, list):
            return list(map(with_arrays, value))
        return np.frombuffer(value, np.uint8) if isinstance(value, bytes) else value

    entries_in_ledger = list(ledger.releases())
    total = ledger.compose_budgets([item.budget for item in entries_in_ledger])
    return {"releases": with_arrays(entries_in_ledger), "total": total}


# -- Since 6f590ca9 ---------------------------------------------------------------------------------


def prepared_anew(source: str, *options: str) -> Any:
    """Read data with a schema or a group, and return their features and which of their samples are held out."""
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary, "prepared")
        output("data", "prepare", source, *options, "--out", str(folder))
        prepared = samples(str(folder / "recipe.toml"))
        manifest = read_json(folder / "manifest.json")
        held_out = read_json(folder / "held-out.json")["names"]
    values = np.concatenate([prepared["samples"].train_images, prepared["samples"].test_images])
    return {key: manifest.get(key) for key in ("classes", "counts", "columns", "formats")} | {
        "held_out": sorted(held_out),
        "feature_sums": values.sum((0, 1, 3), np.float64).tolist(),
    }


def curves(path: str) -> Any:
    """Return what a program reads from a finished run."""
    from gossip import open_run

    opened = open_run(path)
    return {"loss": opened.loss, "nodes": opened.nodes, "curves": opened.curves(), "moments": opened.moments()}


def weighted_loop(path: str) -> Any:
    """Like `saved_loop`, for a loop with a parameter outside its model."""
    from tests.released.torch_loop import WeightedLoop

    loop = WeightedLoop()
    return {"member": loop.load(path), "state": loop.state()}


# -- Since dfcc36a8 ---------------------------------------------------------------------------------


def model_digests(run: str) -> Any:
    """Return the digest in a run's model file, and the one that its parameters have now."""
    import safetensors

    from gossip.builtin.models.portable import model_digest, read

    path = Path(run, "model.safetensors")
    with safetensors.safe_open(path, "np") as file:
        stored = file.metadata()["model_digest"]
    return {"file": stored, "computed": model_digest(read(path).x)}


def numpy_loop(path: str) -> Any:
    """Like `saved_loop`, for a file of `gossip.arrays.save`."""
    from tests.released.array_loop import NumpyLoop

    loop = NumpyLoop()
    return {"member": loop.load(path), "state": loop.state()}


def jax_loop(path: str) -> Any:
    from tests.released.array_loop import JaxLoop

    loop = JaxLoop()
    return {"member": loop.load(path), "state": loop.state()}


# -- Since 6c86a28d ---------------------------------------------------------------------------------


def plain_loop(folder: str) -> Any:
    """Load a loop's own checkpoint, and return its state and the progress that its schedule reads before `join`."""
    from tests.released.plain_loop import PlainLoop

    loop = PlainLoop(folder)
    loop.load_own_checkpoint()
    with patch.dict("gossip.torch.swarm_reference._newest", clear=True):  # the swarms of other tests
        return {"state": loop.state(), "progress": loop.decay.swarm.progress}


def final_model_layout(path: str) -> Any:
    """Return the keys of a final.pt, with the type and shape of each tensor."""
    import torch

    def layout(value: Any) -> Any:
        if isinstance(value, dict):
            return {key: layout(item) for key, item in value.items()}
        return f"{value.dtype}{list(value.shape)}" if torch.is_tensor(value) else type(value).__name__

    return layout(torch.load(path, weights_only=True))


def saved_train_state(path: str) -> Any:
    from gossip.arrays import load
    from tests.released.array_loop import train_state

    state, member = load(path, train_state(0.0))
    return {"member": member, "state": state}


def program_deployment(name: str) -> Any:
    """Return a program's deployment, the label of its rented machines, and the plan of a repeated `up`."""
    from gossip.deploy.rented.fleet import Fleet
    from gossip.deploy.ssh.deployment import StateFolder
    from gossip.deploy.ssh.hostfile import read_hostfile

    folder = StateFolder(Path("deployments"), name)
    state = folder.load()
    assert state.program is not None
    repeated = folder.build_plan(state.program, state.options, read_hostfile(Path(f"{name}.hosts")))
    return {"state": state, "label": Fleet(folder, state).resource_label, "repeated": repeated}


# -- Since f66b3e0c ---------------------------------------------------------------------------------


def record(path: str) -> Any:
    """Like `curves`, for a program's run. Of its many points, only the held-out losses and the last moment count."""
    found = curves(path)
    found["last_moment"] = found.pop("moments")[-1]
    found["curves"] = [point for point in found["curves"] if point["loss"] is not None]
    return found


def first_members_record(path: str) -> Any:
    """Like `record`, without the other members' folders, as if they had been on other machines."""
    with tempfile.TemporaryDirectory() as temporary:
        return record(shutil.copytree(path, f"{temporary}/run", ignore=shutil.ignore_patterns("nodes")))


def drawn(run: str) -> Any:
    """Return the numbers in the line that `gossip log` prints of a run, and whether its picture has curves."""
    with tempfile.TemporaryDirectory() as temporary:
        picture = Path(temporary, "loss.svg")
        summary = output("log", run, "--place", str(picture)).splitlines()[0]
        has_curves = re.search("<(path|polyline) ", picture.read_text(encoding="utf-8")) is not None
    return {"numbers": re.findall(r"\d[\d.e+-]*", summary), "has_curves": has_curves}


def board_page(run: str) -> Any:
    """Return what the dashboard shows of a program's run: its facts, members, losses and output."""
    client = board_client()
    page, printed = (client.get(route, params={"id": run}).json() for route in ("/api/run", "/api/log"))
    losses = {f"{curve['node']} {curve['figure']}": curve["y"] for curve in page["curves"] if "loss" in curve["figure"]}
    facts = {key: page[key] for key in ("state", "command", "is_program", "unit", "nodes")}
    figures = {key: page["figures"][key] for key in ("loss", "accuracy", "bytes_sent", "speed_up")}
    return facts | {"figures": figures, "losses": losses, "output": printed}
