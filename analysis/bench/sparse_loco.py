"""SparseLoCo's message: of each 4,096 numbers the 128 largest, as places, signs and one bit of size.

The method is that of Sarfi et al. 2025, "Communication Efficient LLM Pre-training with SparseLoCo" (arXiv:2508.15706);
the code is our own. Each worker adds what it has learnt since the last averaging to what it has not sent yet, and sends
the largest parts of that.
"""

from __future__ import annotations

from typing import Any

import torch

CHUNK, TOLD = 4096, 128  # numbers, and how many of them are told
KEPT = 0.95  # of what was not told, from one averaging to the next
MESSAGE_BYTES = TOLD * 12 // 8 + TOLD * 2 // 8 + 2 * 4  # of a chunk


def told(vector: Any) -> Any:
    """uint8[chunks * MESSAGE_BYTES]: the largest numbers of each chunk of a float32 vector."""
    chunks = torch.nn.functional.pad(vector, (0, -len(vector) % CHUNK)).view(-1, CHUNK)
    places = chunks.abs().topk(TOLD).indices  # the largest first: the first half has one size, the second half another
    values = chunks.gather(1, places)
    sizes = values.abs().view(-1, 2, TOLD // 2).mean(2)
    pairs = places.view(-1, 2)
    low, high, both = pairs[:, 0] & 255, pairs[:, 1] & 255, (pairs[:, 0] >> 8) | (pairs[:, 1] >> 8 << 4)
    packed = torch.stack([low, high, both], 1).to(torch.uint8).view(len(chunks), -1)
    weights = 1 << torch.arange(8)
    signs = ((values > 0).view(-1, 8) * weights).sum(1).to(torch.uint8).view(len(chunks), -1)
    spare = torch.zeros_like(signs)  # the order tells the sizes; a coder that sorts places would need these bits
    return torch.cat([packed, signs, spare, sizes.contiguous().view(torch.uint8)], 1).view(-1)


def heard(message: Any, size: int) -> Any:
    """float32[size] from what `told` returned; 0 for what was not told."""
    rows = message.view(-1, MESSAGE_BYTES)
    ends = [TOLD * 12 // 8, TOLD // 8, TOLD // 8, 8]
    packed, signs, _, sizes = rows.split(ends, 1)
    triples = packed.reshape(-1, 3).long()
    first, second = triples[:, 0] | (triples[:, 2] & 15) << 8, triples[:, 1] | (triples[:, 2] >> 4) << 8
    places = torch.stack([first, second], 1).view(len(rows), TOLD)
    is_positive = (signs.reshape(-1, 1) >> torch.arange(8) & 1).view(len(rows), TOLD)
    values = sizes.contiguous().view(torch.float32).repeat_interleave(TOLD // 2, 1) * (2 * is_positive - 1)
    return torch.zeros(len(rows), CHUNK).scatter_(1, places, values).view(-1)[:size]
