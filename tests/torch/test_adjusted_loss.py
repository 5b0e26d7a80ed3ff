"""Tests the loss with which a PyTorch loop corrects for its class shares."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: pip install 'gossip-sgd[torch]'")

from gossip.builtin.models.interface import LogitAdjustment  # noqa: E402
from gossip.builtin.models.layers import resolve_layers  # noqa: E402
from gossip.builtin.models.model import build_model  # noqa: E402
from gossip.errors import SpecError  # noqa: E402
from gossip.torch import AdjustedLoss  # noqa: E402

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("torch")]
LABELS = [0, 0, 0, 1]


@pytest.mark.parametrize("labels", [LABELS, np.array(LABELS, np.uint16), torch.tensor(LABELS)], ids=type)
def test_gradient_is_that_of_the_built_in_trainer(labels: Any) -> None:
    biases = torch.tensor([0.3, -1.0, 2.0], requires_grad=True)
    loss = AdjustedLoss(labels, [10, 20, 10], members=8, label_smoothing=0.1)
    loss(biases.expand(4, 3), torch.tensor(LABELS)).backward()
    model = build_model(resolve_layers(["dense classes"], (1, 1, 1), 3), (0.0,), (1.0,), smoothing=0.1)
    x, gradient = np.zeros((2, model.dim), np.float32)
    x[-3:] = biases.detach().numpy()
    adjustment = LogitAdjustment(np.array([3.0, 0.5, 1e-9], np.float32), 0.5)
    model.loss_and_grad_adjusted(x, np.zeros((4, 1, 1, 1), np.uint8), np.array(LABELS), gradient, adjustment)
    np.testing.assert_allclose(biases.grad, gradient[-3:], atol=1e-6)


@pytest.mark.parametrize(("members", "strength"), [(1, 0.0), (2, 0.0), (3, 1 / 3), (20, 0.5)])
def test_member_that_may_be_alone_with_its_classes_keeps_the_plain_loss(members: int, strength: float) -> None:
    logits, labels = torch.tensor([[1.0, 2.0, 3.0, 0.0]] * 2, requires_grad=True), torch.tensor([0, 1])
    expected = AdjustedLoss(labels, strength=strength)(logits, labels).item()
    assert AdjustedLoss(labels, members=members)(logits, labels).item() == pytest.approx(expected)


def test_evaluation_gets_the_plain_loss_also_for_classes_that_the_member_lacks() -> None:
    logits, labels = torch.tensor([[1.0, 2.0, 3.0], [0.0, 1.0, 0.0]]), torch.tensor([2, 0])
    assert AdjustedLoss(LABELS)(logits, labels) == pytest.approx(torch.nn.functional.cross_entropy(logits, labels))


@pytest.mark.parametrize("options", [{}, {"weight": torch.tensor([0.5, 3.0, 0.0])}, {"ignore_index": 1}])
@pytest.mark.parametrize("smoothing", [0.0, 0.1])
def test_without_a_correction_it_is_pytorchs_cross_entropy(options: dict[str, Any], smoothing: float) -> None:
    logits = torch.tensor([[1.0, 2.0, 3.0], [0.0, 1.0, 0.0], [2.0, 0.0, 1.0], [1.0, 1.0, 4.0]], requires_grad=True)
    labels = torch.tensor([0, options.get("ignore_index", -100), 1, 2])
    expected = torch.nn.CrossEntropyLoss(label_smoothing=smoothing, **options)(logits, labels).item()
    loss = AdjustedLoss(labels, strength=0.0, label_smoothing=smoothing, **options)
    assert loss(logits, labels).item() == pytest.approx(expected)


def test_ignored_samples_change_neither_the_shares_nor_the_gradient() -> None:
    logits = torch.tensor([[1.0, 2.0], [3.0, 0.0]], requires_grad=True)
    loss = AdjustedLoss([*LABELS, -100], members=8)
    assert loss(logits, torch.tensor([1, -100])) == AdjustedLoss(LABELS, members=8)(logits[:1], torch.tensor([1]))
    loss(logits, torch.tensor([-100, -100])).backward()
    assert not logits.grad.any()


def test_with_class_weights_a_member_is_content_with_the_model_of_the_pooled_data() -> None:
    shares, weight = torch.tensor([0.2, 0.8]), torch.tensor([2.0, 0.5])
    biases = (shares * weight).log().requires_grad_()
    AdjustedLoss(LABELS, shares, strength=1.0, weight=weight)(biases.expand(4, 2), torch.tensor(LABELS)).backward()
    assert biases.grad.abs().max() < 1e-6


def test_half_precision_logits_get_finite_gradients() -> None:
    logits = torch.tensor([[1.0, 2.0, 3.0]], dtype=torch.float16, requires_grad=True)
    AdjustedLoss(LABELS)(logits, torch.tensor([1])).backward()
    assert logits.grad.isfinite().all() and logits.grad[0, 1] < 0


def test_hugging_face_trainer_takes_it_as_its_loss(tmp_path: Path) -> None:
    transformers = pytest.importorskip("transformers")
    from gossip.torch.trainers.hugging_face import tolerate_datasets_folder

    tolerate_datasets_folder()
    config = transformers.BertConfig(
        vocab_size=4, hidden_size=8, num_hidden_layers=1, num_attention_heads=1, intermediate_size=8, num_labels=2
    )
    labels = [0] * 7 + [1]
    data = [{"input_ids": [1], "labels": label} for label in labels]

    def logit_gap(**options: Any) -> float:
        transformers.set_seed(1)
        model = transformers.BertForSequenceClassification(config)
        arguments = transformers.TrainingArguments(
            str(tmp_path), max_steps=30, learning_rate=0.05, save_strategy="no", report_to=[], use_cpu=True
        )
        transformers.Trainer(model, arguments, train_dataset=data, **options).train()
        return -model.eval()(torch.tensor([[1]])).logits.diff().item()

    assert logit_gap() > 1.5 and abs(logit_gap(compute_loss_func=AdjustedLoss(labels, strength=1.0))) < 0.4


@pytest.mark.parametrize(
    ("arguments", "logits_shape", "message"),
    [
        ((["cat", "dog"],), (4, 3), "expected the class index of each"),
        (([],), (4, 3), "expected the class index of each"),
        (([0.5, 1.0],), (4, 3), "whole numbers from 0"),
        (([0, -1],), (4, 3), "whole numbers from 0"),
        (({0: 80, 1: 20},), (4, 3), "expected the class index of each"),
        (([0, 10**11],), (4, 3), "labels go up to 100000000000"),
        ((LABELS, {0: 1, 1: 2, 2: 3}), (4, 3), "in the order of the logits"),
        (([0],), (4, 1), "at least two classes"),
        (([0, 3],), (4, 3), "labels go up to 3: expected at most 2"),
        ((LABELS, [1, 0, 1]), (4, 3), "above 0 for each class"),
        ((LABELS, [1, 1]), (4, 3), "shares has 2 numbers: expected 3"),
        ((LABELS,), (4, 7, 3), r"expected \[batch, classes\]"),
    ],
)
def test_bad_arguments_are_named(arguments: tuple[Any, ...], logits_shape: tuple[int, ...], message: str) -> None:
    with pytest.raises(SpecError, match=message):
        AdjustedLoss(*arguments)(torch.zeros(logits_shape, requires_grad=True), torch.tensor(LABELS))


def test_wrong_label_in_a_batch_is_named() -> None:
    with pytest.raises(SpecError, match="a batch has the label 3: expected 0 to 2"):
        AdjustedLoss(LABELS)(torch.zeros(2, 3), torch.tensor([0, 3]))
