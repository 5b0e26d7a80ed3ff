"""Fits a line twice with the trainer of the library that is named, and saves the first result. Knows nothing of gossip.

The program in the folder "first" waits after five steps until the one in "second" has made a step. With data of their
own, each sees only two of the four inputs. Lightning trains in as many processes as the variable DEVICES says.
"""

import os
import sys
import time
from pathlib import Path
from typing import Any

import numpy as np
import torch

STEPS, BATCH = 200, 8
X = torch.randn(STEPS * BATCH, 4, generator=torch.Generator().manual_seed(0))
if "GOSSIP_OWN_DATA" in os.environ:
    X[:, slice(2) if Path(os.environ["GOSSIP_OWN_DATA"]).name == "first" else slice(2, 4)] = 0
Y = X @ torch.tensor([[1.0], [2.0], [3.0], [4.0]])
steps = 0


def on_step() -> None:
    global steps
    steps += 1
    if Path.cwd().name == "second":
        Path("../has-joined").touch()
    while steps == 5 and not Path("../has-joined").exists():
        time.sleep(0.05)
    time.sleep(0.01)


class Line(torch.nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layer = torch.nn.Linear(4, 1, bias=False)

    def forward(self, x: Any, labels: Any) -> dict[str, Any]:
        on_step()
        return {"loss": (self.layer(x) - labels).square().mean()}


def train_transformers(samples: int) -> Any:
    import transformers

    settings = {"report_to": "none", "use_cpu": True, "save_strategy": "no", "disable_tqdm": True}
    arguments = transformers.TrainingArguments("out", num_train_epochs=1, learning_rate=0.1, **settings)
    data = [{"x": x, "labels": y} for x, y in zip(X[:samples], Y, strict=False)]
    transformers.Trainer(model := Line(), arguments, train_dataset=data).train()
    return model.layer.weight.detach()


def train_lightning(samples: int) -> Any:
    import lightning

    class Module(Line, lightning.LightningModule):
        def training_step(self, batch: Any) -> Any:
            return self(*batch)

        def configure_optimizers(self) -> Any:
            return torch.optim.SGD(self.parameters(), 0.05)

    loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(X[:samples], Y[:samples]), BATCH)
    settings = {"accelerator": "cpu", "devices": int(os.environ.get("DEVICES", "1")), "enable_progress_bar": False}
    lightning.Trainer(max_epochs=1, logger=False, **settings).fit(model := Module(), loader)
    return model.layer.weight.detach()


def train_keras(samples: int) -> Any:
    import keras

    model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(1, use_bias=False)])
    model.compile(keras.optimizers.SGD(0.05), "mse")
    pace = keras.callbacks.LambdaCallback(on_train_batch_begin=lambda batch, logs: on_step())
    model.fit(X[:samples].numpy(), Y[:samples].numpy(), BATCH, 1, 0, [pace])
    return model.get_weights()[0]


if __name__ == "__main__":
    train = globals()[f"train_{sys.argv[1]}"]
    np.savez(f"model-{os.getpid()}.npz", weights=train(len(X)), steps=steps)
    train(BATCH)
