"""Fine-tunes the last two layers of a digit classifier to tell odd digits from even ones.

    python examples/digits.py --save digits.pt
    python examples/finetune.py digits.pt [--join TICKET] [--steps 2000]

The earlier layers are frozen, so they are neither trained nor sent. The final accuracy is 98 % or more. The script
prints a ticket, the secret text with which other machines join this group of machines (the swarm).
"""

import argparse

import torch
from digits import load_datasets, make_model
from torch import nn
from torch.utils.data import DataLoader

import gossip.torch as gossip

parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
parser.add_argument("model", help="a file written by digits.py --save")
parser.add_argument("--join", metavar="TICKET", default="")
parser.add_argument("--recipe", default="glyphs")
parser.add_argument("--steps", type=int, default=2_000, help="steps that one machine would make")
args = parser.parse_args()

train, test = load_datasets(args.recipe)
model = make_model()
model.load_state_dict(torch.load(args.model))
model[:6].requires_grad_(False)
model[-1] = nn.Linear(64, 2)
optimizer = torch.optim.AdamW(model[6:].parameters(), lr=1e-3)

with gossip.join(model, optimizer, args.join, steps=args.steps, name="odd-or-even") as swarm:
    print(f"python examples/finetune.py {args.model} --join {swarm.ticket}", flush=True)
    while not swarm.is_over:
        for images, labels in DataLoader(train, 32, sampler=swarm.sampler(train)):
            loss = nn.functional.cross_entropy(model(images), labels % 2)
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            if swarm.is_over:
                break

with torch.no_grad():
    images, labels = test.tensors
    print(f"accuracy {(model(images).argmax(1) == labels % 2).float().mean():.1%}")
