"""Trains a Keras convnet. Start it on one machine, and join from others with the ticket that it prints.

pip install keras jax  # or tensorflow, or torch; members may differ
KERAS_BACKEND=jax python examples/keras_digits.py [--join TICKET] [--steps 3000]
"""

import argparse

import keras
from keras import layers

import gossip.keras
from gossip.data.recipes import find_recipe
from gossip.data.store import load_dataset

parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
parser.add_argument("--join", metavar="TICKET", default="")
parser.add_argument("--steps", type=int, default=3_000, help="steps that one machine would make")
parser.add_argument("--listen", default="tcp://0.0.0.0:0")
parser.add_argument("--seed", type=int, help="of the batches; give each machine another")
args = parser.parse_args()
if args.seed is not None:
    keras.utils.set_random_seed(args.seed)

data = load_dataset(find_recipe("glyphs"))  # synthetic digits of 28 x 28 pixels
features = [layers.Rescaling(1 / 255), layers.Conv2D(16, 5, strides=2, activation="relu"), layers.MaxPool2D()]
model = keras.Sequential([keras.Input((28, 28, 1)), *features, layers.Flatten(), layers.Dense(10, "softmax")])
schedule = keras.optimizers.schedules.CosineDecay(1e-2, args.steps)  # follows the swarm's progress
model.compile(keras.optimizers.Adam(schedule), "sparse_categorical_crossentropy", metrics=["accuracy"])

# All machines have the same data here. With data of your own, leave out has_own_data.
member = gossip.keras.callback(args.join, steps=args.steps, has_own_data=False, listen=args.listen)
model.fit(data.train_images, data.train_labels, epochs=1_000, verbose=2, callbacks=[member])  # until the run is over
print(f"accuracy {model.evaluate(data.test_images, data.test_labels, verbose=0)[1]:.1%}")
