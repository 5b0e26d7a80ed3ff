"""Trains a small character-level transformer on a text.

    python examples/text.py book.txt [--join TICKET] [--steps 4000]

Every machine reads its own file, or its own part of the same one. On a million characters, 4,000 steps reach a loss
of about 1.9. Predicting from character frequencies alone gives 3.3. The script prints a ticket, the secret text with
which other machines join.
"""

import argparse
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader

import gossip.torch as gossip

LENGTH = 64  # context length
LETTERS = 128  # vocabulary size; all non-ASCII characters share the last token


class TextWindows(torch.utils.data.Dataset):
    """Consecutive windows of a text, each with its next-character targets."""

    def __init__(self, path: Path):
        text = path.read_text(encoding="utf-8", errors="replace")
        self.tokens = torch.tensor([min(ord(letter), LETTERS - 1) for letter in text])

    def __len__(self) -> int:
        return (len(self.tokens) - 1) // LENGTH

    def __getitem__(self, index: int):
        window = self.tokens[index * LENGTH : (index + 1) * LENGTH + 1]
        return window[:-1], window[1:]


class CharTransformer(nn.Module):
    def __init__(self, width: int = 96, layers: int = 2):
        super().__init__()
        self.token_embedding = nn.Embedding(LETTERS, width)
        self.position_embedding = nn.Embedding(LENGTH, width)
        layer = nn.TransformerEncoderLayer(width, 4, 4 * width, dropout=0.0, batch_first=True, norm_first=True)
        self.layers = nn.TransformerEncoder(layer, layers, enable_nested_tensor=False)
        self.head = nn.Linear(width, LETTERS)

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        mask = nn.Transformer.generate_square_subsequent_mask(tokens.shape[1])
        vectors = self.token_embedding(tokens) + self.position_embedding(torch.arange(tokens.shape[1]))
        return self.head(self.layers(vectors, mask=mask, is_causal=True))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("text", type=Path)
    parser.add_argument("--join", metavar="TICKET", default="")
    parser.add_argument("--steps", type=int, default=4_000, help="steps that one machine would make")
    args = parser.parse_args()
    data = TextWindows(args.text)
    model = CharTransformer()
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    with gossip.join(model, optimizer, args.join, steps=args.steps, name="text") as swarm:
        print(f"python examples/text.py YOUR.txt --join {swarm.ticket}", flush=True)
        while not swarm.is_over:
            for tokens, targets in DataLoader(data, 16, sampler=swarm.sampler(data)):
                loss = nn.functional.cross_entropy(model(tokens).transpose(1, 2), targets)
                loss.backward()
                optimizer.step()
                optimizer.zero_grad()
                swarm.log(loss=loss)
                if swarm.is_over:
                    break
    print(f"loss {loss.item():.2f}")


if __name__ == "__main__":
    main()
