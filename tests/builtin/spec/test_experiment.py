"""Tests for experiment files: parsing, the canonical form that a swarm shares, and error messages.

The canonical form of an experiment is the JSON text of the settings that all nodes must share.
"""

import contextlib
import json
from pathlib import Path

import msgspec
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossip.builtin.spec import Experiment, from_canonical, load
from gossip.errors import SpecError
from gossip.swarm.description import CANONICAL_BYTES_MAX, without_owner

CHECKOUT = Path(__file__).parents[3]
MINIMAL_SPEC = '[data]\nrecipe = "glyphs"\n[model]\npreset = "mlp"\n'


def write_spec(tmp_path: Path, text: str, name: str = "small.toml") -> Path:
    path = tmp_path / name
    path.write_text(text, encoding="utf-8")
    return path


def with_node(experiment: Experiment, **settings: str) -> Experiment:
    """Return a copy of the experiment with different machine-specific [node] settings."""
    return msgspec.structs.replace(experiment, node=msgspec.structs.replace(experiment.node, **settings))


@pytest.mark.parametrize("path", sorted((CHECKOUT / "deploy" / "experiments").glob("*.toml")), ids=lambda p: p.stem)
def test_built_in_experiments_round_trip_through_the_canonical_form(path: Path) -> None:
    """A joining node must compute the same hash from what it receives."""
    experiment = load(path)
    assert experiment.name == path.stem
    assert from_canonical(experiment.canonical()).hash == experiment.hash


def test_omitted_keys_have_defaults_and_the_name_comes_from_the_file(tmp_path: Path) -> None:
    experiment = load(write_spec(tmp_path, '[model]\npreset = "mlp"\n', "night-run.toml"))
    assert experiment.name == "night-run"
    assert experiment.seed == 1
    assert experiment.recipe.name == "glyphs"
    assert [layer.text for layer in experiment.layers][-1] == "dense 10"


def test_owner_changes_the_hash_and_can_be_stripped(tmp_path: Path) -> None:
    """The owner's public key is part of the hash, but a joining node may have the original file without that key."""
    experiment = load(write_spec(tmp_path, MINIMAL_SPEC))
    owned = experiment.owned_by("0f" * 32)
    assert owned.hash != experiment.hash
    assert without_owner(owned.canonical()) == experiment.canonical() == without_owner(experiment.canonical())
    assert from_canonical(owned.canonical()).owner == owned.owner
    assert load(write_spec(tmp_path, owned.to_toml())) == owned
    for invalid in ("0f", "0F" * 32, "x" * 64, "0f" * 32 + "\n"):
        with pytest.raises(SpecError, match="64 lowercase hex digits"):
            load(write_spec(tmp_path, f"owner = {json.dumps(invalid)}\n" + MINIMAL_SPEC))


def test_experiment_survives_a_toml_round_trip(tmp_path: Path) -> None:
    """A run keeps its spec as a file with every default spelled out."""
    text = MINIMAL_SPEC + '[train]\nsamples = 5\nwarmup = 0.5\n[node]\nadvertise = "a.example:1"\n'
    experiment = load(write_spec(tmp_path, text))
    reloaded = load(write_spec(tmp_path, experiment.to_toml(), "again.toml"))
    assert reloaded == experiment


def test_to_toml_escapes_special_characters(tmp_path: Path) -> None:
    """JSON's escaping is not enough: TOML forbids surrogate pairs and a bare DEL."""
    experiment = with_node(load(write_spec(tmp_path, MINIMAL_SPEC)), data_dir='/🐢/\x7f\x1b\t"\\\n#')
    assert load(write_spec(tmp_path, experiment.to_toml(), "small.toml")) == experiment


def test_node_settings_are_not_hashed_or_shared(tmp_path: Path) -> None:
    """An address or data folder does not affect the hash, but the learning rate does."""
    experiment = load(write_spec(tmp_path, MINIMAL_SPEC))
    private = with_node(experiment, listen="tcp://127.0.0.1:1", data_dir="/secret/place")
    assert private.node.data_dir == "/secret/place"
    assert private.hash == experiment.hash
    assert b"secret" not in private.canonical()
    assert load(write_spec(tmp_path, MINIMAL_SPEC + "[train]\nlearning_rate = 0.2\n")).hash != experiment.hash


def test_preset_equals_its_explicit_layers(tmp_path: Path) -> None:
    preset = load(write_spec(tmp_path, MINIMAL_SPEC))
    layers = json.dumps([layer.text for layer in preset.layers])
    written_out = load(write_spec(tmp_path, MINIMAL_SPEC.replace('preset = "mlp"', f"layers = {layers}")))
    assert written_out.layers == preset.layers


def test_recipe_path_is_relative_to_the_experiment_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "own.toml").write_text((CHECKOUT / "datasets" / "glyphs.toml").read_text())
    path = write_spec(tmp_path, MINIMAL_SPEC.replace('"glyphs"', '"own.toml"'))
    monkeypatch.chdir("/")
    assert load(path).recipe.shape == (28, 28, 1)


@pytest.mark.parametrize("name", ["", "-x", "a/b", "a b", "a\\n", "x" * 65, "a\\u0000"])
def test_invalid_name_is_rejected(tmp_path: Path, name: str) -> None:
    """This includes a trailing line break, which the regex anchor `$` would accept."""
    with pytest.raises(SpecError, match=r"name = .*: expected up to 64 letters"):
        load(write_spec(tmp_path, f'name = "{name}"\n{MINIMAL_SPEC}'))


@pytest.mark.parametrize("line", ["preset", ""])
def test_model_needs_exactly_one_of_preset_and_layers(tmp_path: Path, line: str) -> None:
    text = '[model]\npreset = "mlp"\nlayers = ["dense 10"]\n' if line else "[model]\n"
    with pytest.raises(SpecError, match="either preset or layers"):
        load(write_spec(tmp_path, text))


def test_misplaced_key_error_suggests_its_section(tmp_path: Path) -> None:
    with pytest.raises(SpecError, match=r"exchange\.scaling = 'members': unknown key; did you mean train\.scaling\?"):
        load(write_spec(tmp_path, MINIMAL_SPEC + '[exchange]\nscaling = "members"\n'))
    with pytest.raises(SpecError, match=r"samples = 5: unknown key; did you mean train\.samples\?"):
        load(write_spec(tmp_path, f"samples = 5\n{MINIMAL_SPEC}"))


def test_section_must_be_a_table(tmp_path: Path) -> None:
    with pytest.raises(SpecError, match=r"model = 3: expected a table \[model\]"):
        load(write_spec(tmp_path, "model = 3\n"))


def test_oversized_experiment_is_rejected(tmp_path: Path) -> None:
    layers = ["dense 10", "relu"] * 100 + ["dense 10"]
    assert (
        len(load(write_spec(tmp_path, f"[model]\nlayers = {json.dumps(layers)}\n")).canonical()) < CANONICAL_BYTES_MAX
    )
    wide = [layer.replace(" ", " " * 500) for layer in layers]
    with pytest.raises(SpecError, match=f"exceed {CANONICAL_BYTES_MAX} bytes; shorten them"):
        load(write_spec(tmp_path, f"[model]\nlayers = {json.dumps(wide)}\n"))
    with pytest.raises(SpecError, match="bytes, expected at most"):
        from_canonical(b"{" + b" " * CANONICAL_BYTES_MAX + b"}")


@given(
    st.binary(max_size=300)
    | st.recursive(
        st.none() | st.integers() | st.text(max_size=9),
        lambda values: (
            st.lists(values, max_size=3)
            | st.dictionaries(
                st.sampled_from(["layers", "recipe", "name", "data", "model", "train"]), values, max_size=4
            )
        ),
        max_leaves=8,
    ).map(lambda value: json.dumps(value).encode())
)
def test_from_canonical_rejects_arbitrary_input(text: bytes) -> None:
    """The input comes from an untrusted peer, so it must raise only SpecError."""
    with pytest.raises(SpecError):
        from_canonical(text)


@given(st.data())
def test_from_canonical_handles_mutated_fields(data: st.DataObject) -> None:
    table = json.loads(EXPERIMENT.canonical())
    section = data.draw(st.sampled_from([table, *(table[name] for name in ("data", "model", "train", "recipe"))]))
    section[data.draw(st.sampled_from(sorted(section)))] = data.draw(
        st.none() | st.integers() | st.text(max_size=5) | st.lists(st.integers(), max_size=3)
    )
    with contextlib.suppress(SpecError):
        assert isinstance(from_canonical(json.dumps(table).encode()), Experiment)


EXPERIMENT = load(CHECKOUT / "deploy" / "experiments" / "two-machines.toml")


def test_momentum_averaging_requires_momentum(tmp_path: Path) -> None:
    text = MINIMAL_SPEC + '[train]\nmomentum = 0\n[exchange]\nmomentum = "{}"\n'
    with pytest.raises(SpecError, match=r"exchange\.momentum = 'on': train\.momentum = 0 leaves nothing to average"):
        load(write_spec(tmp_path, text.format("on")))
    assert load(write_spec(tmp_path, text.format("auto"))).exchange.momentum == "auto"


def test_invalid_optimizer_settings_are_rejected(tmp_path: Path) -> None:
    adamw = MINIMAL_SPEC + '[train]\noptimizer = "adamw"\n'
    with pytest.raises(SpecError, match=r"expected a learning_rate beside it, such as 0\.001"):
        load(write_spec(tmp_path, adamw))
    adamw += "learning_rate = 0.001\n"
    with pytest.raises(SpecError, match=r"exchange\.momentum = 'on': adamw keeps moments that must not be averaged"):
        load(write_spec(tmp_path, adamw + '[exchange]\nmomentum = "on"\n'))
    assert load(write_spec(tmp_path, adamw)).train.shared_momentum == 0.0
    with pytest.raises(SpecError, match=r"train\.momentum = 0\.0: expected a number above 0 with nesterov"):
        load(write_spec(tmp_path, MINIMAL_SPEC + '[train]\noptimizer = "nesterov"\nmomentum = 0\n'))
    with pytest.raises(
        SpecError, match=r"train\.optimizer = 'adam': expected .sgd., .nesterov., .deflated., .muon. or"
    ):
        load(write_spec(tmp_path, MINIMAL_SPEC + '[train]\noptimizer = "adam"\n'))


@pytest.mark.parametrize(
    ("augment", "message"),
    [
        ('["flop"]', r"train\.augment = \['flop'\]: .flop. is unknown; did you mean .flip."),
        ('["crop 20"]', r"train\.augment = \['crop 20'\]: .crop 20. would move images of 28x28 by more than half"),
        ('"flip"', r"train\.augment = 'flip': expected a list of"),
    ],
)
def test_invalid_augmentation_is_rejected(tmp_path: Path, augment: str, message: str) -> None:
    with pytest.raises(SpecError, match=message):
        load(write_spec(tmp_path, MINIMAL_SPEC + f"[train]\naugment = {augment}\n"))


def test_momentum_averaging_changes_the_hash(tmp_path: Path) -> None:
    text = MINIMAL_SPEC + '[exchange]\nmomentum = "{}"\n'
    assert load(write_spec(tmp_path, text.format("on"))).hash != load(write_spec(tmp_path, text.format("off"))).hash


# -- Subsampling and overrides ----------------------------------------------------------


def test_subsample_is_sharded_and_changes_the_hash(tmp_path: Path) -> None:
    """Nodes with different subsamples would have overlapping shards, so their experiment hashes must differ."""
    full = load(write_spec(tmp_path, MINIMAL_SPEC))
    subsampled = load(write_spec(tmp_path, MINIMAL_SPEC), {"data.sample": "10%"})
    assert subsampled.hash != full.hash
    assert from_canonical(subsampled.canonical()) == subsampled
    labels = (np.arange(full.recipe.train_samples) % 10).astype(np.uint8)
    shards = [subsampled.indices_of(shard, labels) for shard in range(subsampled.data.shards)]
    assert sorted(np.concatenate(shards)) == subsampled.sample.take(labels, 10, subsampled.seed).tolist()
    assert sum(map(len, shards)) == 1200


def test_shared_subset_is_added_to_every_shard(tmp_path: Path) -> None:
    """Without data.share the key is omitted, so swarms of older versions can still be joined."""
    text = '[data]\npartition = "classes(2)"\nshards = 5\n{}[model]\npreset = "mlp"\n'
    plain, with_shared_subset = (load(write_spec(tmp_path, text.format(line))) for line in ("", 'share = "5%"\n'))
    labels = np.arange(12_000) % 10
    shards = [set(with_shared_subset.indices_of(shard, labels).tolist()) for shard in range(5)]
    shared = set.intersection(*shards)
    assert len(shared) == 600 and np.bincount(labels[list(shared)]).tolist() == [60] * 10
    assert [indices - shared for indices in shards] == [
        {*plain.indices_of(n, labels).tolist()} - shared for n in range(5)
    ]
    assert b'"share"' not in plain.canonical()
    assert from_canonical(with_shared_subset.canonical()).data.share == "5%"
    with pytest.raises(SpecError, match=r"data\.share = '0%': expected a share above 0 %"):
        load(write_spec(tmp_path, text.format('share = "0%"\n')))


@pytest.mark.parametrize("sample", ['"0%"', '"130%"', "9", "12_001", "true", '"some"'])
def test_invalid_subsample_size_is_rejected_on_load(tmp_path: Path, sample: str) -> None:
    text = MINIMAL_SPEC.replace("[model]", f"sample = {sample}\n[model]")
    with pytest.raises(SpecError, match=r"small.toml: data.sample = .*: .*expected"):
        load(write_spec(tmp_path, text))


def test_subsample_with_fewer_samples_than_shards_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(SpecError, match="50 samples leave some of 100 shards empty; expected fewer shards"):
        load(write_spec(tmp_path, MINIMAL_SPEC), {"data.sample": 50, "data.shards": 100})


def test_overrides_replace_file_values_and_are_validated(tmp_path: Path) -> None:
    path = write_spec(tmp_path, MINIMAL_SPEC + "[train]\nbatch = 16\n")
    changed = load(path, {"train.batch": 64, "seed": 9, "exchange.blocks": "auto", "model.layers": ["dense 10"]})
    assert (changed.train.batch, changed.seed, changed.exchange.blocks) == (64, 9, "auto")
    assert changed.model.preset == ""
    with pytest.raises(SpecError, match=r"did you mean train\.batch"):
        load(path, {"train.bach": 64})
    with pytest.raises(SpecError, match=r"train\.batch = 'x': expected"):
        load(path, {"train.batch": "x"})


@pytest.mark.parametrize(
    ("file", "name"),
    [("Mein Versuch", "Mein-Versuch"), ("größe (2)", "groe-2"), ("実験", "experiment"), ("a.b_c", "a.b_c")],
)
def test_name_is_sanitised_from_the_file_name(tmp_path: Path, file: str, name: str) -> None:
    """The user did not set a name, so an unusual file name must not be an error."""
    path = tmp_path / f"{file}.toml"
    path.write_text('[model]\npreset = "mlp"\n', encoding="utf-8")
    assert load(path).name == name


def test_deeply_nested_spec_is_rejected() -> None:
    """A swarm's founder controls the text that `gossip node --join` parses."""
    nested = b'{"layers":' + b"[" * 20_000 + b"]" * 20_000 + b"}"
    with pytest.raises(SpecError, match=r"the swarm's spec is invalid .*nest too deeply"):
        from_canonical(nested)
    assert without_owner(nested) == nested


@pytest.mark.posix("sparse files")
def test_huge_file_is_rejected_without_reading_it(tmp_path: Path) -> None:
    """A user may pass a model instead of an experiment. The test file is sparse."""
    with (tmp_path / "model.toml").open("wb") as file:
        file.truncate(1 << 40)
    with pytest.raises(SpecError, match=r"model\.toml: cannot read the experiment file \(more than 1\.0 MB\)"):
        load(tmp_path / "model.toml")


def test_canonical_form_without_a_name_is_rejected() -> None:
    """There is no file name to use as a default."""
    table = json.loads(EXPERIMENT.canonical())
    del table["name"]
    with pytest.raises(SpecError, match="missing required field `name`"):
        from_canonical(json.dumps(table).encode())
