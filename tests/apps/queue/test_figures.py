"""Tests parsing metrics from the output formats of common training programs."""

import math
import time

import pytest

from gossip.apps.queue.figures import parse_metrics, plottable_metrics


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("loss=0.31", {"loss": 0.31}),
        ("step 20 loss=1.5e-3 acc: 91.2%", {"step": 20, "loss": 0.0015, "accuracy": 0.912}),
        ("Epoch [3/10], Step [100/600], Loss: 0.4518", {"loss": 0.4518}),
        ("{'loss': 2.1, 'learning_rate': 5e-05, 'epoch': 0.5}", {"loss": 2.1, "learning_rate": 5e-05, "epoch": 0.5}),
        ("{'eval_loss': '0.31', 'eval_accuracy': 0.9}", {"held_out_loss": 0.31, "eval_accuracy": 0.9}),
        ('{"train/loss": 0.3, "step": 7, "ok": true, "name": "a"}', {"loss": 0.3, "step": 7}),
        (
            "469/469 [====] - 1s 2ms/step - loss: 0.2501 - accuracy: 0.9260 - val_loss: 0.13",
            {"loss": 0.2501, "accuracy": 0.926, "held_out_loss": 0.13},
        ),
        ("accuracy: 91.2", {"accuracy": 0.912}),
        ("The last loss is: loss = 0.25.", {"loss": 0.25}),
        ("loss: tensor(0.3012, grad_fn=<NllLossBackward0>)", {"loss": 0.3012}),
        ("loss=1.2.3", {}),
        ("loss=" + "1" * 60_000 + "x", {}),
        ("loss: nan", {}),
        ("listening on port: 8080, loss of packets: 3 of 4", {}),
        ("epoch 3", {}),
        ("version=1.2.3", {}),
        ("", {}),
        ("{broken", {}),
        # Fractions and ambiguous values.
        (
            "Test set: Average loss: 0.1600, Accuracy: 9826/10000 (98%)",
            {"held_out_loss": 0.16, "accuracy": 0.9826},
        ),
        ("accuracy: 45/50 (90%)", {"accuracy": 0.9}),
        ("epoch 3: accuracy: 45 out of 50 (90%)", {"epoch": 3, "accuracy": 0.9}),
        ('{"accuracy": 98.26}', {"accuracy": 0.9826}),
        ("accuracy: 9826", {}),
        ("accuracy: 60/50", {}),
        ("accuracy: 0,98, loss: 0,31", {}),
        ("step 10,000 loss: 0.31", {"step": 10_000, "loss": 0.31}),
        ("loss of packets: 3 %, loss: 5 %", {}),
        # Other losses, such as the best so far, must not be taken for the training loss.
        ("best val loss: 0.31", {"best_val_loss": 0.31}),
        ("[D loss: 0.31] [G loss: 4.5]", {"d_loss": 0.31, "g_loss": 4.5}),
        ("train loss: 0.31 | val loss: 0.4", {"loss": 0.31, "held_out_loss": 0.4}),
        ('{"train/loss": 0.31, "val/loss": 0.4}', {"loss": 0.31, "held_out_loss": 0.4}),
        ("best accuracy: 91", {}),
        ("warmup steps: 500, loss: 0.31", {"loss": 0.31}),
        ("iter 10: loss 0.31, time 43ms", {"step": 10, "loss": 0.31}),
        (
            "loss: 0.01 - accuracy: 0.99 - val_loss: 2.1 - val_accuracy: 0.55",
            {"loss": 0.01, "accuracy": 0.55, "held_out_loss": 2.1},
        ),
        ("{'train_runtime': 12.3, 'train_loss': 0.77, 'epoch': 3.0}", {"train_runtime": 12.3, "epoch": 3}),
        ("loading checkpoint (epoch 20, loss 0.3121)", {}),
        (
            "2026-01-01 10:00:00 - INFO - Test set: Average loss: 0.31, Accuracy: 51/100",
            {"held_out_loss": 0.31, "accuracy": 0.51},
        ),
        ("Epoch 1 [val]: 50%|###   | loss=0.31", {"epoch": 1, "held_out_loss": 0.31}),
        ("Epoch 1 | Valid | loss: 0.31", {"epoch": 1, "held_out_loss": 0.31}),
        ("[test] step: 200, loss: 0.31", {"step": 200, "held_out_loss": 0.31}),
        ("epoch 1, train loss 0.2, test loss 0.31", {"epoch": 1, "loss": 0.2, "held_out_loss": 0.31}),
        ("  train_loss               =     0.4135", {}),
        ('{"lr": 0.001, "steps": 5000, "batch_size": 64}', {"learning_rate": 0.001, "batch_size": 64}),
        ('{"a": ' + "[" * 50_000 + "}", {}),
        ('{"loss": 1' + "0" * 400 + "}", {}),
    ],
)
def test_metrics_are_parsed_from_line(line: str, expected: dict[str, float]) -> None:
    assert plottable_metrics(parse_metrics(line)) == pytest.approx(expected)


def test_only_the_training_loss_may_be_non_finite() -> None:
    """A non-finite loss cannot be plotted, but is kept because it shows that the run has failed."""

    def is_not_finite(line: str) -> bool:
        return not math.isfinite(parse_metrics(line).get("loss", 0.0))

    non_finite_lines = (
        "loss: nan",
        "step 3 train_loss=inf",
        "{'loss': nan, 'step': 3}",
        "loss tensor(nan, device='cuda:0')",
    )
    assert all(map(is_not_finite, non_finite_lines))
    other_loss_lines = (
        "best val loss: inf",
        "aux_loss: nan (disabled)",
        "val_loss=nan",
        "best_loss=inf",
        "[D loss: nan] [G loss: 1]",
    )
    assert not any(map(is_not_finite, ("loss: 0.3", "information on the loss: nancy", "lossinfo", *other_loss_lines)))


def test_heading_selects_the_data_split() -> None:
    """This is the format of PyTorch's quickstart tutorial."""
    metrics = parse_metrics(" Accuracy: 70.1%, Avg loss: 0.8123 ", "Test Error: ")
    assert metrics == pytest.approx({"accuracy": 0.701, "held_out_loss": 0.8123})


def test_parsing_a_long_line_takes_linear_time() -> None:
    """Progress bars and printed arrays produce very long lines. The queue parses up to 64 kB of each."""
    for part in ("a ", "loss ", "loss=", "acc=1/", "val loss: 0.1 ", "1,234,", "=", "loss=" + "1" * 500, "nan "):
        line = (part * 65_536)[:65_536]
        started_at = time.process_time()
        parse_metrics(line, line)
        assert time.process_time() - started_at < 2.0, part
