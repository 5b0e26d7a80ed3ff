"""Defines a custom compressor, and plots accuracy against bytes for it and two built-in codecs. Downloads no data.

Needs matplotlib. A node sends an offer (blocks of 256 parameters), and its partner answers with the averaging update.
"""

import tempfile

import numpy as np

import gossip
from gossip.codec import Compressor, Float32, Lattice
from gossip.rule import Rule


class Signs(Compressor):
    """Sends 8 bits per value in an offer. The answer holds the update's signs and its mean magnitude per block."""

    name = "signs"
    bits = 8.125  # per value in the larger message: 256 bytes and one float32 for each block

    def offer(self, values, rng):
        scales = np.abs(values).max(axis=1, keepdims=True) / 127 + 1e-30
        return scales.astype("<f4").tobytes() + np.rint(values / scales).astype(np.int8).tobytes()

    def answer(self, offer, values, rng):
        scales = np.frombuffer(offer, "<f4", len(values))[:, None]
        partner_values = scales * np.frombuffer(offer, np.int8, offset=scales.nbytes).reshape(values.shape)
        update = (partner_values - values) / 2
        return np.abs(update).mean(axis=1).astype("<f4").tobytes() + np.packbits(update > 0).tobytes()

    def apply(self, answer, blocks):
        magnitudes = np.frombuffer(answer, "<f4", blocks)[:, None]
        is_positive = np.unpackbits(np.frombuffer(answer, np.uint8, offset=magnitudes.nbytes)).reshape(blocks, -1)
        return np.where(is_positive, magnitudes, -magnitudes)


def curve(codec, samples=60_000, nodes=4):
    """Simulate a run with a fixed exchange rate, and return the MB sent per node and the accuracy (%) over time."""
    experiment = {"data": {"recipe": "glyphs", "shards": nodes}, "model": {"preset": "mlp"}}
    overrides = {"train.samples": samples, "exchange.every_steps": 4, "exchange.blocks": 0.25}
    with tempfile.TemporaryDirectory() as folder:
        rule = Rule(codec=codec)
        run = gossip.simulate(
            experiment, overrides, nodes=nodes, rule=rule, together=True, step_s=0.02, folder=f"{folder}/run"
        )
        points = [(point["bytes_sent"] / nodes / 1e6, 100 * point["accuracy_mean"]) for point in run.moments()]
        return np.array(points).T


if __name__ == "__main__":
    import matplotlib.pyplot as plt

    for codec in (Lattice(), Signs(), Float32()):
        megabytes, accuracy = curve(codec)
        print(f"{codec.name:8} {accuracy[-1]:.1f} % with {megabytes[-1]:.1f} MB per node")
        plt.semilogx(megabytes, accuracy, marker=".", label=codec.name)
    plt.gca().set(xlabel="MB sent per node", ylabel="held-out accuracy (%)", title="Four nodes learn digits")
    plt.legend()
    plt.savefig("compressor.png", dpi=150)
    print("wrote compressor.png")
