"""Divides a recipe for one machine among live members, with and without scaling="members".

    python analysis/bench/live_recipes.py [--interfaces loop trainer keras] [--members 4] [--seeds 41] [--json]

    loop       the recipe `small-gpt` in a PyTorch loop
    trainer    the recipe `lora` with Hugging Face's Trainer and its callback
    keras      the model of the recipe `convnet` with Adam, Keras on JAX, and its callback

"alone" is the recipe itself. Members are processes on loopback, which start together. They share this machine's cores,
so `loop` and `keras` sleep until a step has taken STEP_S, as a loop does that waits for its GPU.
"""

import json
import multiprocessing
import os
import time
from argparse import Namespace
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

from harness.cli import ArgumentParser, report, run_script, subset_option
from harness.grid import Row, grid, temporary_folder
from harness.live.processes import wait_until

STEP_S = 0.1
TIMEOUT_S = 600.0
KERAS_RATE = 1e-3  # Adam's default


class Member:
    """One process's place in a run. The processes meet through files in `folder`."""

    def __init__(self, number: int, members: int, scaling: str, seed: int, folder: Path) -> None:
        self.number = number
        self.members = members
        self.seed = seed
        self.folder = folder
        self.options = {"scaling": scaling, "listen": "tcp://127.0.0.1:0", "folder": folder / str(number)}
        self._stepped_at = 0.0

    def ticket(self) -> str:
        path = self.folder / "0.joined"
        wait_until(lambda: self.number == 0 or (path.exists() and path.stat().st_size), TIMEOUT_S, "a ticket")
        return json.loads(path.read_text()) if self.number else ""

    def wait_for_all(self, swarm: Any) -> None:
        (self.folder / f"{self.number}.joined").write_text(json.dumps(swarm.ticket))
        wait_until(
            lambda: swarm.members == len(list(self.folder.glob("*.joined"))) == self.members, TIMEOUT_S, "all members"
        )

    def finish_step(self) -> None:
        if self.members > 1:
            time.sleep(max(0.0, self._stepped_at + STEP_S - time.monotonic()))
        self._stepped_at = time.monotonic()


def train_loop(member: Member) -> dict[str, float]:
    import gossip.torch
    from harness.tasks.recipes.runner import Learner, Run

    run = Run("small-gpt", "gossip", member.members, member.seed)
    learner = Learner(run, member.number)
    with gossip.torch.join(
        learner.model, learner.optimizers, member.ticket(), steps=run.steps, **member.options
    ) as swarm:
        member.wait_for_all(swarm)
        while not swarm.is_over:
            learner.step(swarm.progress)
            member.finish_step()
    return learner.quality()


def train_with_trainer(member: Member) -> dict[str, float]:
    import torch
    import transformers

    from gossip.torch.hooks import trainer_callback
    from harness.tasks.recipes.runner import RECIPES

    class WaitForAll(transformers.TrainerCallback):
        def on_train_begin(self, *_: object, **__: object) -> None:
            member.wait_for_all(callback.swarm)

    torch.set_num_threads(1)
    recipe = RECIPES["lora"]
    problem = recipe.problem(recipe.data[0])
    torch.manual_seed(member.seed)
    model = problem.new_model()
    arguments = transformers.TrainingArguments(
        str(member.folder / f"trainer{member.number}"),
        max_steps=recipe.steps,
        per_device_train_batch_size=recipe.batch,
        learning_rate=recipe.rate,
        warmup_steps=round(recipe.warmup * recipe.steps),
        lr_scheduler_type="cosine",
        seed=member.seed,
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
        use_cpu=True,
    )
    samples = [{"input_ids": tokens, "labels": tokens} for tokens in problem.train[:: problem.train.shape[1]]]
    callback = trainer_callback(member.ticket(), **member.options)
    trainer = transformers.Trainer(model, arguments, train_dataset=samples, callbacks=[callback, WaitForAll()])
    trainer.remove_callback(transformers.PrinterCallback)
    trainer.train()
    return problem.quality(model.eval())


def train_with_keras(member: Member) -> dict[str, float]:
    os.environ["KERAS_BACKEND"] = "jax"
    import keras
    from keras import layers

    import gossip.keras
    from harness.tasks.recipes.problems import Pictures
    from harness.tasks.recipes.runner import RECIPES
    from harness.workloads import cached_dataset

    recipe = RECIPES["convnet"]
    data = cached_dataset(recipe.data[0])
    keras.utils.set_random_seed(100 * member.seed + member.number)
    model = keras.Sequential([keras.Input(data.train_images.shape[1:]), layers.Rescaling(1 / 64, -2)])
    for filters in Pictures.FILTERS:
        model.add(layers.Conv2D(filters, 3, 2, "same", use_bias=False))
        model.add(layers.BatchNormalization(momentum=0.9))
        model.add(layers.ReLU())
    for layer in layers.AveragePooling2D(2), layers.Flatten(), layers.Dense(10, "softmax"):
        model.add(layer)
    schedule = keras.optimizers.schedules.CosineDecay(KERAS_RATE, recipe.steps)
    model.compile(keras.optimizers.Adam(schedule), "sparse_categorical_crossentropy", metrics=["accuracy"])
    callback = gossip.keras.callback(member.ticket(), steps=recipe.steps, has_own_data=False, **member.options)
    pace = keras.callbacks.LambdaCallback(
        on_train_begin=lambda logs: member.wait_for_all(callback.swarm),
        on_train_batch_end=lambda batch, logs: member.finish_step(),
    )
    model.fit(data.train_images, data.train_labels, recipe.batch, epochs=10, verbose=0, callbacks=[callback, pace])
    return {"accuracy": 100 * model.evaluate(data.test_images, data.test_labels, 250, verbose=0)[1]}


INTERFACES = {"loop": train_loop, "trainer": train_with_trainer, "keras": train_with_keras}


def measure(args: Namespace, interface: str, scaling: str, seed: int) -> Row:
    """Return the held-out loss or accuracy of the common final model."""
    count = 1 if scaling == "alone" else args.members
    with temporary_folder() as folder, ProcessPoolExecutor(count, multiprocessing.get_context("spawn")) as processes:
        members = [Member(n, count, scaling.replace("alone", "none"), seed, folder) for n in range(count)]
        first, *_ = processes.map(INTERFACES[interface], members)
        return first


def main() -> None:
    args = ArgumentParser(
        __doc__,
        interfaces=subset_option(INTERFACES),
        scalings=subset_option(("alone", "none", "members")),
        members=4,
        seeds=[41],
        json=False,
    ).parse_args()
    report(grid(partial(measure, args), args.seeds, interface=args.interfaces, scaling=args.scalings), args.json)


if __name__ == "__main__":
    run_script(main)
