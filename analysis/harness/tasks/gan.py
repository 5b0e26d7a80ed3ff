"""Trains a small GAN with two simulated members on a fast link. The data are eight Gaussians on a ring.

The task is the usual test for mode collapse (Metz et al. 2017, unrolled GANs). Adversarial training amplifies any
overshoot, so it shows side effects of the update rule that a classifier hides.
"""

import torch
from torch import Tensor, nn
from torch.nn.functional import softplus

import gossip.torch
from gossip.rule import Rule
from harness.grid import temporary_folder
from harness.simulation import mean_bytes_sent

MODES = 8
RING_RADIUS = 2.0
MODE_STD = 0.1
CENTRES = torch.view_as_real(torch.polar(torch.tensor(RING_RADIUS), 2 * torch.pi * torch.arange(MODES) / MODES))
LATENT_SIZE = 8
WIDTH = 64
BATCH = 128
PEAK_RATE = 2e-3
RATE_SHARE_MIN = 0.02  # the learning rate decays to this fraction of its peak, in the second half of the run
MEMBERS = 2
STEPS = 800  # of each member
STEP_S = 0.05
EVALUATION_POINTS = 2000
FOUND_SHARE = 0.015  # a mode counts as found if more than this fraction of the generated points lie in it


class Gan(nn.Module):
    """A generator and a discriminator, each with its own Adam, trained on the non-saturating loss."""

    def __init__(self) -> None:
        super().__init__()
        self.generator = nn.Sequential(
            nn.Linear(LATENT_SIZE, WIDTH), nn.BatchNorm1d(WIDTH), nn.ReLU(),
            nn.Linear(WIDTH, WIDTH), nn.ReLU(),
            nn.Linear(WIDTH, 2),
        )  # fmt: skip
        self.discriminator = nn.Sequential(
            nn.Linear(2, WIDTH), nn.LeakyReLU(0.2),
            nn.Linear(WIDTH, WIDTH), nn.LeakyReLU(0.2),
            nn.Linear(WIDTH, 1),
        )  # fmt: skip
        self.optimizers = [
            torch.optim.Adam(network.parameters(), PEAK_RATE, (0.5, 0.999), fused=True)
            for network in (self.discriminator, self.generator)
        ]

    def step(self, progress: float) -> None:
        """Train the discriminator and then the generator on one batch, at the run's `progress`, 0 to 1."""
        rate = PEAK_RATE * min(1.0, RATE_SHARE_MIN + 2 * (1 - progress))
        generated = self.generator(torch.randn(BATCH, LATENT_SIZE))
        real = CENTRES[torch.randint(MODES, (BATCH,))] + MODE_STD * torch.randn(BATCH, 2)
        _descend(self.optimizers[0], self._loss(real, is_real=True) + self._loss(generated.detach(), False), rate)
        _descend(self.optimizers[1], self._loss(generated, is_real=True), rate)

    def _loss(self, points: Tensor, is_real: bool) -> Tensor:
        logits = self.discriminator(points)
        return softplus(-logits if is_real else logits).mean()

    @torch.no_grad()
    def quality(self) -> dict[str, float]:
        """Return the percentage of generated points within three standard deviations of a mode, and the modes found."""
        noise = torch.randn(EVALUATION_POINTS, LATENT_SIZE, generator=torch.Generator().manual_seed(0))
        distances, modes = torch.cdist(self.generator.eval()(noise), CENTRES).min(1)
        counts = modes[distances < 3 * MODE_STD].bincount(minlength=MODES)
        return {
            "accuracy": 100 * int(counts.sum()) / EVALUATION_POINTS,
            "modes": int((counts > FOUND_SHARE * EVALUATION_POINTS).sum()),
        }


def _descend(optimizer: torch.optim.Optimizer, loss: Tensor, rate: float) -> None:
    optimizer.param_groups[0]["lr"] = rate
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()


def figures(seed: int, rule: Rule | None = None, scaling: str = "none") -> dict[str, float]:
    """Simulate one run, and return `Gan.quality` of the final model, a member's megabytes and the virtual seconds."""
    torch.set_num_threads(1)
    gans: dict[int, Gan] = {}

    def member(number: int) -> tuple:
        gan = gans[number] = Gan()
        return gan, gan.optimizers, gan.step, lambda: 1.0  # a GAN's losses say nothing about its quality

    with temporary_folder() as folder:
        run = gossip.torch.simulate(
            member,
            members=MEMBERS,
            steps=MEMBERS * STEPS,
            step_s=STEP_S,
            link="100 mbit/s",
            delay_s=0.01,
            seed=seed,
            rule=rule,
            scaling=scaling,
            folder=folder,
        )
    return gans[0].quality() | {"MB": mean_bytes_sent(run.result) / 1e6, "seconds": run.result["virtual_s"]}
