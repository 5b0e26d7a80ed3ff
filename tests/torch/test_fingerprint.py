"""Tests that members with incompatible settings or frozen weights are refused or warned.

A fingerprint summarises a model's settings and frozen weights. The argument `same` of `join` adds user-defined values
that must be equal on all members.
"""

import copy
import pickle
from pathlib import Path
from typing import Any

import numpy as np
import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: pip install 'gossip-sgd[torch]'")

from torch.testing._internal.two_tensor import TwoTensor  # noqa: E402

from gossip.errors import SpecError  # noqa: E402
from gossip.loop.model.fingerprint import Fingerprint  # noqa: E402
from gossip.torch.settings import WithPreprocessor, collect_settings  # noqa: E402
from gossip.torch.values.frozen_values import frozen_tensor  # noqa: E402
from tests.torch.test_changing_models import X, join, pretrained, step_until  # noqa: E402

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("torch")]
nn = torch.nn


def difference(local: Any, remote: Any, local_same: Any = None, remote_same: Any = None) -> str:
    """Describe how two models' settings differ, after encoding and decoding those of the second."""
    received = Fingerprint.decode(Fingerprint(collect_settings(remote, remote_same)).encode(()))
    return Fingerprint(collect_settings(local, local_same)).difference(received)


def bert(labels: str = "ab", **config: Any) -> Any:
    transformers = pytest.importorskip("transformers")
    sizes = {"vocab_size": 9, "hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    names = {"id2label": dict(enumerate(labels))} if labels else {}
    return transformers.BertForSequenceClassification(transformers.BertConfig(**sizes | names | config))


def with_lora(**config: Any) -> Any:
    peft = pytest.importorskip("peft")
    return peft.get_peft_model(bert(), peft.LoraConfig(**{"r": 2, "target_modules": ["query", "value"]} | config))


def tokenizer(words: str, lowercases: bool = False) -> Any:
    tokenizers = pytest.importorskip("tokenizers")
    transformers = pytest.importorskip("transformers")
    inner = tokenizers.Tokenizer(tokenizers.models.WordLevel({w: n for n, w in enumerate(words.split())}, "?"))
    inner.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    if lowercases:
        inner.normalizer = tokenizers.normalizers.Lowercase()
    return transformers.PreTrainedTokenizerFast(tokenizer_object=inner)


def test_join_refuses_other_classes_and_leaves_the_model_untouched(tmp_path: Path, capsys: Any) -> None:
    with join(pretrained(), tmp_path / "a", same={"classes": ["owl", "wren"]}) as first:
        model = pretrained()
        nn.init.zeros_(model[4].weight)
        with pytest.raises(SpecError, match=r'same\["classes"\]\[0\] is "wren" here, and "owl" in the swarm'):
            join(model, tmp_path / "b", first.ticket, same={"classes": ["wren", "owl"]})
        assert not model[4].weight.any()
        with join(model, tmp_path / "b", first.ticket, same={"classes": np.array(["owl", "wren"]), "size": 32}):
            assert model[4].weight.any() and 'same["size"]' in capsys.readouterr().err


@pytest.mark.parametrize(("same", "message"), [(["owl"], "expected a dict"), ({"f": [print]}, r'same\["f"\] holds a')])
def test_same_argument_rejects_values_that_cannot_be_compared(same: Any, message: str) -> None:
    with pytest.raises(SpecError, match=message):
        collect_settings(pretrained(), same)


def test_same_argument_ignores_dict_order_but_compares_sequence_order() -> None:
    model = pretrained()
    local = {"a": 0, "b": 1}
    remote = {"b": 1, "a": 0}
    assert not difference(model, model, {"map": local, "std": 0.1}, {"map": remote, "std": torch.tensor(0.1)})
    assert difference(model, model, {"map": local.keys()}, {"map": remote.keys()})
    assert '["c"] is missing here' in difference(model, model, {"map": local}, {"map": local | {"c": 2}})


@pytest.mark.parametrize(
    ("config", "expected_key"),
    [({"labels": "ba"}, "id2label"), ({"hidden_act": "relu"}, "hidden_act"), ({"num_attention_heads": 4}, "heads")],
)
def test_config_difference_is_reported(config: dict[str, Any], expected_key: str) -> None:
    assert expected_key in difference(nn.ModuleList([bert(**config)]), nn.ModuleList([bert()]))


def test_paths_versions_dropout_and_unnamed_labels_do_not_matter() -> None:
    irrelevant = {"name_or_path": "/elsewhere", "hidden_dropout_prob": 0.3, "use_cache": False, "added_later": 1}
    assert not difference(bert(labels="", problem_type="single_label_classification", **irrelevant).half(), bert())
    assert not difference(with_lora(lora_dropout=0.2, target_modules=".*(query|value)"), with_lora())


@pytest.mark.parametrize("config", [{"lora_alpha": 64}, {"use_rslora": True}, {"alpha_pattern": {"query": 1}}])
def test_lora_scale_difference_is_reported(config: dict[str, Any]) -> None:
    assert next(iter(config)) in difference(with_lora(**config), with_lora())


def test_lora_classifiers_with_different_random_heads_train_together(tmp_path: Path) -> None:
    models = [with_lora(task_type="SEQ_CLS")]
    models.append(copy.deepcopy(models[0]))
    nn.init.normal_(models[1].classifier.original_module.weight)
    with join(models[0], tmp_path / "a") as first, join(models[1], tmp_path / "b", first.ticket) as second:
        assert second.members == 2
    models[1].bert.encoder.layer[0].attention.self.query.set_scale("default", 4)
    assert "scaling" in difference(*models)


def test_tokenizer_difference_is_reported() -> None:
    model = pretrained()
    remote = WithPreprocessor(None, tokenizer("? the sells"))
    assert not difference(model, model, {"tokenizer": tokenizer("? the sells")}, remote)
    assert "vocabulary" in difference(model, model, {"tokenizer": tokenizer("? sells the")}, remote)
    assert "tokens for" in difference(model, model, {"tokenizer": tokenizer("? the sells", True)}, remote)


def test_plain_layers_are_compared_by_activation_and_hyperparameters() -> None:
    remote = nn.Sequential(nn.Conv2d(1, 1, 3), nn.ReLU(), nn.Dropout(), nn.MaxPool2d(2))
    equivalent = nn.Sequential(nn.Conv2d(1, 1, 3), nn.ReLU(inplace=True), nn.Identity(), nn.MaxPool2d((2, 2)))
    assert not difference(equivalent, remote)
    mismatch = difference(nn.Sequential(nn.Conv2d(1, 1, 3, stride=2), nn.Tanh()), remote)
    assert "0.stride is 2 here" in mismatch and 'layer 1 is "Tanh" here' in mismatch


@pytest.mark.parametrize("dtype", [torch.float32, torch.float16, torch.bfloat16])
def test_single_changed_frozen_row_is_detected_despite_rounding(dtype: Any) -> None:
    embedding = 0.02 * torch.randn(50_001, 16)
    remote = frozen_tensor(embedding.bfloat16())
    assert frozen_tensor(embedding.to(dtype)).is_near(remote)
    embedding[-1] = embedding[0]
    assert not frozen_tensor(embedding.to(dtype)).is_near(remote)


def test_tensor_subclass_matches_same_subclass_but_not_floats(tmp_path: Path) -> None:
    """torchao keeps quantized weights in such subclasses."""

    def wrapped() -> Any:
        model = pretrained()
        model[0].weight = nn.Parameter(TwoTensor(model[0].weight.data, model[0].weight.data), requires_grad=False)
        return model

    with join(wrapped(), tmp_path / "a") as first, join(wrapped(), tmp_path / "b", first.ticket) as second:
        assert second.members == 2
        with pytest.raises(SpecError, match="same quantization"):
            join(pretrained(), tmp_path / "c", first.ticket)


def test_both_members_are_warned_of_different_rates_and_input_scales(
    tmp_path: Path, capsys: Any, monkeypatch: Any
) -> None:
    monkeypatch.setattr("gossip.loop.checks.guards.COMPARE_EVERY_S", 0.0)
    model = pretrained()
    printed = []

    def are_warned() -> bool:
        printed.append(capsys.readouterr().err)
        # Both members print to this process's stderr, so each warning must appear twice.
        expected_warnings = ("the learning rate is", "inputs have a root mean square")
        return all("".join(printed).count(warning) == 2 for warning in expected_warnings)

    with (
        join(pretrained(), tmp_path / "a") as first,
        join(model, tmp_path / "b", first.ticket, torch.optim.Adam(model[4].parameters(), 0.0003)) as second,
    ):
        pickle.loads(pickle.dumps(copy.deepcopy(model)))(X)
        model[0](255 * X)  # call a submodule directly, as Lightning modules do
        step_until(are_warned, first, second)
        with pytest.warns(match="load_state_dict inside a swarm"):
            model.load_state_dict(model.state_dict())
    assert "is 0.0003 here, and 0.003 on the other member" in "".join(printed) and not model._forward_pre_hooks
