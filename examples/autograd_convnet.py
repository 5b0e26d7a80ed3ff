"""Trains a small convnet, whose weights are one flat vector, with HIPS autograd. Others join with its ticket.

pip install autograd scipy
python examples/autograd_convnet.py [--join TICKET] [--steps 2000]
"""

import argparse

import autograd.numpy as np
from autograd import grad
from autograd.scipy.signal import convolve
from autograd.scipy.special import logsumexp

import gossip.arrays
from gossip.data.recipes import find_recipe
from gossip.data.store import load_dataset

parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
parser.add_argument("--join", metavar="TICKET", default="")
parser.add_argument("--steps", type=int, default=2_000, help="steps that one machine would make")
parser.add_argument("--listen", default="tcp://0.0.0.0:0")
parser.add_argument("--seed", type=int, help="of the batches; give each machine another")
args = parser.parse_args()

data = load_dataset(find_recipe("glyphs"))  # synthetic digits of 28 x 28 pixels
CHANNELS = 6
KERNELS, FEATURES = CHANNELS * 5 * 5, CHANNELS * 6 * 6


def logits(weights, images):
    kernels, dense = weights[:KERNELS].reshape(CHANNELS, 5, 5), weights[KERNELS:].reshape(FEATURES, 10)
    maps = convolve(images[..., 0] / 255, kernels, axes=([1, 2], [1, 2]), mode="valid")
    pooled = np.max(maps.reshape(-1, CHANNELS, 6, 4, 6, 4), axis=(3, 5))
    return np.dot(np.tanh(pooled).reshape(-1, FEATURES), dense)


def loss(weights, images, labels):
    scores = logits(weights, images)
    return np.mean(logsumexp(scores, axis=1) - scores[np.arange(len(labels)), labels])


rng = np.random.RandomState(args.seed)
weights = np.random.RandomState(0).normal(0, 0.1, KERNELS + FEATURES * 10)
with gossip.arrays.join(weights, args.join, steps=args.steps, listen=args.listen) as swarm:
    print(f"others join with: --join {swarm.ticket}", flush=True)
    weights = swarm.params
    while not swarm.is_over:
        rows = rng.randint(len(data.train_labels), size=32)
        gradient = grad(loss)(weights, data.train_images[rows], data.train_labels[rows])
        weights = swarm.step(weights - 0.5 * (1 - swarm.progress) * gradient)
answers = logits(swarm.params, data.test_images[:1_000]).argmax(1)
print(f"accuracy {np.mean(answers == data.test_labels[:1_000]):.1%}")
