"""Predicts a quantity from a table with scikit-learn's partial_fit. Others join with the ticket that it prints.

    pip install scikit-learn
    python examples/regression.py [--join TICKET] [--steps 5000]

It uses scikit-learn's diabetes table (Efron et al. 2004). For your own, replace `rows` and `targets`. All members must
scale them with the same numbers, and not each by its own mean.
"""

import argparse

import numpy as np
from sklearn.datasets import load_diabetes
from sklearn.linear_model import SGDRegressor

import gossip.arrays

parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
parser.add_argument("--join", metavar="TICKET", default="")
parser.add_argument("--steps", type=int, default=5_000, help="steps that one machine would make")
parser.add_argument("--listen", default="tcp://0.0.0.0:0")
parser.add_argument("--seed", type=int, help="of the batches; give each machine another")
args = parser.parse_args()

rows, targets = load_diabetes(return_X_y=True)
rows, targets = rows * 20, targets / 100  # to a spread of about 1
TRAINING_ROWS = 350

model = SGDRegressor(learning_rate="constant", eta0=0.002).partial_fit(rows[:1], targets[:1])  # creates the weights
rng = np.random.default_rng(args.seed)
params = model.coef_, model.intercept_
with gossip.arrays.join(params, args.join, steps=args.steps, samples=TRAINING_ROWS, listen=args.listen) as swarm:
    print(f"others join with: --join {swarm.ticket}", flush=True)
    model.coef_, model.intercept_ = swarm.params
    while not swarm.is_over:
        batch = rng.integers(TRAINING_ROWS, size=16)
        model.set_params(eta0=0.002 * (1.01 - swarm.progress)).partial_fit(rows[batch], targets[batch])
        model.coef_, model.intercept_ = swarm.step((model.coef_, model.intercept_))
model.coef_, model.intercept_ = swarm.params
print(f"explained variance {model.score(rows[TRAINING_ROWS:], targets[TRAINING_ROWS:]):.1%}")
