"""Trains a digit classifier. Start it on one machine, and join from others with the ticket that it prints.

    python examples/digits.py [--join TICKET] [--recipe mnist] [--steps 8000] [--save digits.pt]

The ticket is a secret text that lets other machines join this group of machines (the swarm). Its 8,000 steps
reach 98 to 99 % accuracy on synthetic digits.
"""

import argparse

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import gossip.torch as gossip
from gossip.data.recipes import find_recipe
from gossip.data.store import load_dataset


def load_datasets(recipe: str) -> tuple[TensorDataset, TensorDataset]:
    """Return the training set and the test set."""
    dataset = load_dataset(find_recipe(recipe))
    pairs = (dataset.train_images, dataset.train_labels), (dataset.test_images, dataset.test_labels)
    train, test = (
        TensorDataset(torch.tensor(images).permute(0, 3, 1, 2) / 255, torch.tensor(labels.astype(int)))
        for images, labels in pairs
    )
    return train, test


def make_model() -> nn.Sequential:
    return nn.Sequential(
        nn.Conv2d(1, 16, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2),
        nn.Conv2d(16, 32, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2),
        nn.Flatten(), nn.Linear(32 * 7 * 7, 64), nn.ReLU(), nn.Linear(64, 10),
    )  # fmt: skip


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--join", metavar="TICKET", default="")
    parser.add_argument("--recipe", default="glyphs", help="a built-in data set; glyphs are synthetic digits")
    parser.add_argument("--steps", type=int, default=8_000, help="steps that one machine would make")
    parser.add_argument("--save", metavar="FILE", help="where to write the trained parameters")
    args = parser.parse_args()
    train, test = load_datasets(args.recipe)
    model = make_model()
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)

    with gossip.join(model, optimizer, args.join, steps=args.steps, name="digits") as swarm:
        print(f"python examples/digits.py --join {swarm.ticket}", flush=True)
        while not swarm.is_over:
            for images, labels in DataLoader(train, 32, sampler=swarm.sampler(train)):
                loss = nn.functional.cross_entropy(model(images), labels)
                loss.backward()
                optimizer.step()
                optimizer.zero_grad()
                swarm.log(loss=loss)
                if swarm.is_over:
                    break

    with torch.no_grad():
        images, labels = test.tensors
        print(f"accuracy {(model(images).argmax(1) == labels).float().mean():.1%}")
    if args.save:
        torch.save(model.state_dict(), args.save)


if __name__ == "__main__":
    main()
