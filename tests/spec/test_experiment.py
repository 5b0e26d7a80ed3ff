"""Tests for experiment files: parsing, the canonical form that a swarm shares, and error messages."""

from __future__ import annotations

import contextlib
import json
from pathlib import Path

import msgspec
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossip.errors import SpecError
from gossip.spec import Experiment, from_canonical, load, without_owner
from gossip.spec.experiment import CANONICAL_BYTES_MAX

CHECKOUT = Path(__file__).parents[2]
SMALL = '[data]\nrecipe = "glyphs"\n[model]\npreset = "mlp"\n'


def written(tmp_path: Path, text: str, name: str = "small.toml") -> Path:
    path = tmp_path / name
    path.write_text(text, encoding="utf-8")
    return path


def with_node(experiment: Experiment, **settings: str) -> Experiment:
    """The same experiment on a machine with other settings of its own."""
    return msgspec.structs.replace(experiment, node=msgspec.structs.replace(experiment.node, **settings))


@pytest.mark.parametrize("path", sorted((CHECKOUT / "deploy" / "experiments").glob("*.toml")), ids=lambda p: p.stem)
def test_every_experiment_we_ship_loads_and_travels(path: Path) -> None:
    """A joining node must compute the same hash from what it receives."""
    experiment = load(path)
    assert experiment.name == path.stem
    assert from_canonical(experiment.canonical()).hash == experiment.hash


def test_what_is_left_out_has_a_default_and_the_file_names_the_experiment(tmp_path: Path) -> None:
    experiment = load(written(tmp_path, '[model]\npreset = "mlp"\n', "night-run.toml"))
    assert experiment.name == "night-run"
    assert experiment.seed == 1
    assert experiment.recipe.name == "glyphs"
    assert [layer.text for layer in experiment.layers][-1] == "dense 10"


def test_an_owner_makes_it_another_experiment_and_is_all_that_does(tmp_path: Path) -> None:
    """Swarms of different owners must differ, but the original file must still be recognised."""
    experiment = load(written(tmp_path, SMALL))
    owned = experiment.owned_by("0f" * 32)
    assert owned.hash != experiment.hash
    assert without_owner(owned.canonical()) == experiment.canonical() == without_owner(experiment.canonical())
    assert from_canonical(owned.canonical()).owner == owned.owner
    assert load(written(tmp_path, owned.to_toml())) == owned
    for wrong in ("0f", "0F" * 32, "x" * 64, "0f" * 32 + "\n"):
        with pytest.raises(SpecError, match="64 lowercase hex digits"):
            load(written(tmp_path, f"owner = {json.dumps(wrong)}\n" + SMALL))


def test_a_written_out_experiment_is_the_same_experiment(tmp_path: Path) -> None:
    """A run keeps its spec as a file with every default spelled out."""
    text = SMALL + '[train]\nsamples = 5\nwarmup = 0.5\n[node]\nadvertise = "a.example:1"\n'
    experiment = load(written(tmp_path, text))
    again = load(written(tmp_path, experiment.to_toml(), "again.toml"))
    assert again == experiment


def test_any_folder_can_be_written_down(tmp_path: Path) -> None:
    """JSON's escaping is not enough: TOML forbids surrogate pairs and a bare DEL."""
    experiment = with_node(load(written(tmp_path, SMALL)), data_dir='/🐢/\x7f\x1b\t"\\\n#')
    assert load(written(tmp_path, experiment.to_toml(), "small.toml")) == experiment


def test_what_a_node_decides_for_itself_is_not_shared(tmp_path: Path) -> None:
    """An address or data folder does not affect the hash, but the learning rate does."""
    experiment = load(written(tmp_path, SMALL))
    private = with_node(experiment, listen="tcp://127.0.0.1:1", data_dir="/secret/place")
    assert private.node.data_dir == "/secret/place"
    assert private.hash == experiment.hash
    assert b"secret" not in private.canonical()
    assert load(written(tmp_path, SMALL + "[train]\nlearning_rate = 0.2\n")).hash != experiment.hash


def test_a_preset_and_its_layers_written_out_differ_only_in_words(tmp_path: Path) -> None:
    preset = load(written(tmp_path, SMALL))
    layers = json.dumps([layer.text for layer in preset.layers])
    written_out = load(written(tmp_path, SMALL.replace('preset = "mlp"', f"layers = {layers}")))
    assert written_out.layers == preset.layers


def test_a_recipe_beside_the_experiment_is_found_from_anywhere(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "own.toml").write_text((CHECKOUT / "datasets" / "glyphs.toml").read_text())
    path = written(tmp_path, SMALL.replace('"glyphs"', '"own.toml"'))
    monkeypatch.chdir("/")
    assert load(path).recipe.shape == (28, 28, 1)


@pytest.mark.parametrize("name", ["", "-x", "a/b", "a b", "a\\n", "x" * 65, "a\\u0000"])
def test_a_name_that_would_not_make_a_folder_is_refused(tmp_path: Path, name: str) -> None:
    """This includes a trailing line break, which the regex anchor `$` would accept."""
    with pytest.raises(SpecError, match=r"name = .*: expected up to 64 letters"):
        load(written(tmp_path, f'name = "{name}"\n{SMALL}'))


@pytest.mark.parametrize("line", ["preset", ""])
def test_a_model_is_a_preset_or_layers_not_both_and_not_neither(tmp_path: Path, line: str) -> None:
    text = '[model]\npreset = "mlp"\nlayers = ["dense 10"]\n' if line else "[model]\n"
    with pytest.raises(SpecError, match="either preset or layers"):
        load(written(tmp_path, text))


def test_a_key_outside_its_table_is_told_where_it_belongs(tmp_path: Path) -> None:
    with pytest.raises(SpecError, match=r"exchange\.scaling = 'members': unknown key; did you mean train\.scaling\?"):
        load(written(tmp_path, SMALL + '[exchange]\nscaling = "members"\n'))
    with pytest.raises(SpecError, match=r"samples = 5: unknown key; did you mean train\.samples\?"):
        load(written(tmp_path, f"samples = 5\n{SMALL}"))


def test_a_table_that_is_none(tmp_path: Path) -> None:
    with pytest.raises(SpecError, match=r"model = 3: expected a table \[model\]"):
        load(written(tmp_path, "model = 3\n"))


def test_more_than_a_joiner_can_be_sent_is_refused_before_anybody_joins(tmp_path: Path) -> None:
    layers = ["dense 10", "relu"] * 100 + ["dense 10"]
    assert len(load(written(tmp_path, f"[model]\nlayers = {json.dumps(layers)}\n")).canonical()) < CANONICAL_BYTES_MAX
    wide = [layer.replace(" ", " " * 500) for layer in layers]
    with pytest.raises(SpecError, match=f"exceed {CANONICAL_BYTES_MAX} bytes; shorten them"):
        load(written(tmp_path, f"[model]\nlayers = {json.dumps(wide)}\n"))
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
def test_no_bytes_of_a_peer_break_the_reader(text: bytes) -> None:
    """The input comes from an untrusted peer, so it must raise only SpecError."""
    with pytest.raises(SpecError):
        from_canonical(text)


@given(st.data())
def test_no_damage_to_a_real_spec_breaks_the_reader(data: st.DataObject) -> None:
    table = json.loads(EXPERIMENT.canonical())
    section = data.draw(st.sampled_from([table, *(table[name] for name in ("data", "model", "train", "recipe"))]))
    section[data.draw(st.sampled_from(sorted(section)))] = data.draw(
        st.none() | st.integers() | st.text(max_size=5) | st.lists(st.integers(), max_size=3)
    )
    with contextlib.suppress(SpecError):
        assert isinstance(from_canonical(json.dumps(table).encode()), Experiment)


EXPERIMENT = load(CHECKOUT / "deploy" / "experiments" / "two-machines.toml")


def test_momentum_that_does_not_exist_cannot_be_averaged(tmp_path: Path) -> None:
    text = SMALL + '[train]\nmomentum = 0\n[exchange]\nmomentum = "{}"\n'
    with pytest.raises(SpecError, match=r"exchange\.momentum = 'on': train\.momentum = 0 leaves nothing to average"):
        load(written(tmp_path, text.format("on")))
    assert load(written(tmp_path, text.format("auto"))).exchange.momentum == "auto"


def test_what_an_optimizer_cannot_do_is_refused(tmp_path: Path) -> None:
    adamw = SMALL + '[train]\noptimizer = "adamw"\n'
    with pytest.raises(SpecError, match=r"expected a learning_rate beside it, such as 0\.001"):
        load(written(tmp_path, adamw))
    adamw += "learning_rate = 0.001\n"
    with pytest.raises(SpecError, match=r"exchange\.momentum = 'on': adamw keeps moments that must not be averaged"):
        load(written(tmp_path, adamw + '[exchange]\nmomentum = "on"\n'))
    assert load(written(tmp_path, adamw)).train.shared_momentum == 0.0
    with pytest.raises(SpecError, match=r"train\.momentum = 0\.0: expected a number above 0 with nesterov"):
        load(written(tmp_path, SMALL + '[train]\noptimizer = "nesterov"\nmomentum = 0\n'))
    with pytest.raises(
        SpecError, match=r"train\.optimizer = 'adam': expected .sgd., .nesterov., .deflated., .muon. or"
    ):
        load(written(tmp_path, SMALL + '[train]\noptimizer = "adam"\n'))


@pytest.mark.parametrize(
    ("augment", "message"),
    [
        ('["flop"]', r"train\.augment = \['flop'\]: .flop. is unknown; did you mean .flip."),
        ('["crop 20"]', r"train\.augment = \['crop 20'\]: .crop 20. would move images of 28x28 by more than half"),
        ('"flip"', r"train\.augment = 'flip': expected a list of"),
    ],
)
def test_augmentation_that_makes_no_sense(tmp_path: Path, augment: str, complaint: str) -> None:
    with pytest.raises(SpecError, match=complaint):
        load(written(tmp_path, SMALL + f"[train]\naugment = {augment}\n"))


def test_whether_momentum_is_averaged_is_the_swarms_business(tmp_path: Path) -> None:
    text = SMALL + '[exchange]\nmomentum = "{}"\n'
    assert load(written(tmp_path, text.format("on"))).hash != load(written(tmp_path, text.format("off"))).hash


# -- Part of the data, and changes from outside ----------------------------------------------------------


def test_a_sample_is_dealt_out_and_shared(tmp_path: Path) -> None:
    """Two nodes that sample differently would train on each other's data, so it is another experiment."""
    whole = load(written(tmp_path, SMALL))
    part = load(written(tmp_path, SMALL), {"data.sample": "10%"})
    assert part.hash != whole.hash
    assert from_canonical(part.canonical()) == part
    labels = (np.arange(whole.recipe.train_samples) % 10).astype(np.uint8)
    shards = [part.indices_of(shard, labels) for shard in range(part.data.shards)]
    assert sorted(np.concatenate(shards)) == part.sample.take(labels, 10, part.seed).tolist()
    assert sum(map(len, shards)) == 1200


def test_a_share_of_all_data_may_be_common(tmp_path: Path) -> None:
    """Without data.share the key is omitted, so swarms of older versions can still be joined."""
    text = '[data]\npartition = "classes(2)"\nshards = 5\n{}[model]\npreset = "mlp"\n'
    plain, common = (load(written(tmp_path, text.format(line))) for line in ("", 'share = "5%"\n'))
    labels = np.arange(12_000) % 10
    shards = [set(common.indices_of(shard, labels).tolist()) for shard in range(5)]
    shared = set.intersection(*shards)
    assert len(shared) == 600 and np.bincount(labels[list(shared)]).tolist() == [60] * 10
    assert [each - shared for each in shards] == [{*plain.indices_of(n, labels).tolist()} - shared for n in range(5)]
    assert b'"share"' not in plain.canonical()
    assert from_canonical(common.canonical()).data.share == "5%"
    with pytest.raises(SpecError, match=r"data\.share = '0%': expected a share above 0 %"):
        load(written(tmp_path, text.format('share = "0%"\n')))


@pytest.mark.parametrize("sample", ['"0%"', '"130%"', "9", "12_001", "true", '"some"'])
def test_an_impossible_sample_is_refused_before_anything_starts(tmp_path: Path, sample: str) -> None:
    text = SMALL.replace("[model]", f"sample = {sample}\n[model]")
    with pytest.raises(SpecError, match=r"small.toml: data.sample = .*: .*expected"):
        load(written(tmp_path, text))


def test_a_sample_smaller_than_the_shards_is_refused(tmp_path: Path) -> None:
    with pytest.raises(SpecError, match="50 samples leave some of 100 shards empty; expected fewer shards"):
        load(written(tmp_path, SMALL), {"data.sample": 50, "data.shards": 100})


def test_changes_win_over_the_file_and_are_checked_like_it(tmp_path: Path) -> None:
    path = written(tmp_path, SMALL + "[train]\nbatch = 16\n")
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
def test_a_file_may_be_called_anything(tmp_path: Path, file: str, name: str) -> None:
    """The user did not set a name, so an unusual file name must not be an error."""
    path = tmp_path / f"{file}.toml"
    path.write_text('[model]\npreset = "mlp"\n', encoding="utf-8")
    assert load(path).name == name


def test_a_founders_nested_spec_is_refused_in_one_sentence() -> None:
    """A swarm's founder controls the text that `gossip node --join` parses."""
    nested = b'{"layers":' + b"[" * 20_000 + b"]" * 20_000 + b"}"
    with pytest.raises(SpecError, match=r"the swarm's spec cannot be read .*nest too deeply"):
        from_canonical(nested)
    assert without_owner(nested) == nested


@pytest.mark.posix("sparse files")
def test_a_file_of_another_kind_is_not_read_to_its_end(tmp_path: Path) -> None:
    """A user may pass a model instead of an experiment. The test file is sparse."""
    with (tmp_path / "model.toml").open("wb") as file:
        file.truncate(1 << 40)
    with pytest.raises(SpecError, match=r"model\.toml: cannot read the experiment file \(more than 1 MB\)"):
        load(tmp_path / "model.toml")


def test_a_swarms_spec_without_a_name_is_refused() -> None:
    """There is no file name to use as a default."""
    table = json.loads(EXPERIMENT.canonical())
    del table["name"]
    with pytest.raises(SpecError, match="name: missing"):
        from_canonical(json.dumps(table).encode())
