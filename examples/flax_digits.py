"""Trains a Flax network with optax. Start it on one machine, and join from others with the ticket that it prints.

pip install flax optax
python examples/flax_digits.py [--join TICKET] [--steps 4000]
"""

import argparse

import flax.linen as nn
import jax
import numpy as np
import optax

import gossip.arrays
from gossip.data.recipes import find_recipe
from gossip.data.store import load_dataset

parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
parser.add_argument("--join", metavar="TICKET", default="")
parser.add_argument("--steps", type=int, default=4_000, help="steps that one machine would make")
parser.add_argument("--listen", default="tcp://0.0.0.0:0")
parser.add_argument("--seed", type=int, help="of the batches; give each machine another")
args = parser.parse_args()

data = load_dataset(find_recipe("glyphs"))  # synthetic digits
model = nn.Sequential([lambda images: images.reshape(len(images), -1) / 255, nn.Dense(128), nn.relu, nn.Dense(10)])
params = model.init(jax.random.key(0), data.train_images[:1])
optimizer = optax.scale_by_adam()
state = optimizer.init(params)


@jax.jit
def train_step(params, state, images, labels, rate):
    def loss(params):
        return optax.softmax_cross_entropy_with_integer_labels(model.apply(params, images), labels).mean()

    updates, state = optimizer.update(jax.grad(loss)(params), state)
    return jax.tree.map(lambda weight, update: weight - rate * update, params, updates), state


rng = np.random.default_rng(args.seed)
with gossip.arrays.join(params, args.join, steps=args.steps, state=state, listen=args.listen) as swarm:
    print(f"others join with: --join {swarm.ticket}", flush=True)
    params = swarm.params
    while not swarm.is_over:
        rows = rng.integers(len(data.train_labels), size=64)
        rate = 3e-3 * (1 - swarm.progress)
        params, state = train_step(params, state, data.train_images[rows], data.train_labels[rows].astype(int), rate)
        params, state = swarm.step(params, state)
print(f"accuracy {(model.apply(swarm.params, data.test_images).argmax(1) == data.test_labels).mean():.1%}")
