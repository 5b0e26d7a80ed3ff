"""Example PyTorch training loops that earlier releases save and the current version resumes."""

from typing import Any

import torch

import gossip.torch
from tests.released.archives import ANY_PORT

RUN_STEPS = 1000  # the length of the stored runs
SAVED_STEPS = 25  # the steps that a loop makes before it is saved
PRIVATE_STEPS = 40  # the steps that the private loop's privacy budget allows
UNSAVED_STEPS = 6  # the steps that the private and the weighted loop make after they are saved
SAME = {"classes": ["ill", "well"], "mean": 0.45}  # what the weighted loop passes as `same=`
# The width of a square layer for each model size that gossip handles differently (docs/torch.md). A model is "medium"
# above 524,288 values, and "streamed" above 16.8 million.
SIDES = {"small": 128, "medium": 730, "streamed": 4100}
# Both dtypes are covered, because gossip stores initial weights in 16 bits for bfloat16 and in 32 bits otherwise.
LARGE_LOOPS = {
    "medium": (SIDES["medium"], torch.float32),
    "medium-bfloat16": (SIDES["medium"], torch.bfloat16),
    "streamed": (SIDES["streamed"], torch.float32),
}


class Loop:
    """A linear regression with batch normalisation, Adam and a decaying rate."""

    def __init__(self) -> None:
        torch.manual_seed(0)
        self.inputs = torch.randn(16, 3)
        self.model = torch.nn.Sequential(torch.nn.Linear(3, 4), torch.nn.BatchNorm1d(4), torch.nn.Linear(4, 1))
        self.optimizer = torch.optim.Adam(self.model.parameters(), 0.02)
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.99)

    def join(self, member: Any = None, **options: Any) -> Any:
        return gossip.torch.join(self.model, self.optimizer, member, listen=ANY_PORT, **options)

    def train(self, steps: int) -> None:
        for _ in range(steps):
            self.optimizer.zero_grad()
            (self.model(self.inputs)[:, 0] - self.inputs.sum(1)).square().mean().backward()
            self.optimizer.step()
            self.scheduler.step()

    def save(self, path: str, swarm: Any) -> None:
        gossip.torch.save(path, swarm, scheduler=self.scheduler)

    def load(self, path: str) -> Any:
        return gossip.torch.load(path, self.model, self.optimizer, scheduler=self.scheduler)

    def state(self) -> dict[str, Any]:
        tables = [self.model.state_dict(), *self.optimizer.state.values()]
        tensors = [{name: tensor.tolist() for name, tensor in table.items()} for table in tables]
        return {"tensors": tensors, "rates": self.scheduler.get_last_lr()}


class LargeLoop(Loop):
    """One large layer whose weights repeat, and shrink by 2 % in each step. So its files compress to almost nothing."""

    def __init__(self, name: str) -> None:
        side, dtype = LARGE_LOOPS[name]
        self.model = torch.nn.Linear(side, side, bias=False, device="meta", dtype=dtype)
        # A prime length, so that adjacent blocks of 256 weights differ.
        period = (torch.arange(1021) ** 3 % 1021 - 510) / 1024
        weights = period.to(dtype).repeat(side * side // len(period) + 1)[: side * side].clone()
        self.model.weight = torch.nn.Parameter(weights.view(side, side))
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.02)
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.99)

    def train(self, steps: int) -> None:
        for _ in range(steps):
            self.model.weight.grad = self.model.weight.detach().clone()
            self.optimizer.step()
            self.scheduler.step()


class PrivateLoop(Loop):
    """A linear regression with Opacus."""

    def __init__(self) -> None:
        from opacus import PrivacyEngine

        torch.manual_seed(0)
        self.inputs = torch.randn(16, 3)
        model = torch.nn.Linear(3, 1)
        self.engine = PrivacyEngine(accountant="rdp")
        self.model, self.optimizer, _ = self.engine.make_private(
            module=model,
            optimizer=torch.optim.SGD(model.parameters(), 0.02),
            data_loader=torch.utils.data.DataLoader(torch.utils.data.TensorDataset(self.inputs), 16),
            noise_multiplier=1.0,
            max_grad_norm=1.0,
        )
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.99)


class WeightedLoop(Loop):
    """A linear regression whose loss has a trained weight, which is a parameter outside the model."""

    def __init__(self) -> None:
        super().__init__()
        self.log_variance = torch.nn.Parameter(torch.zeros(()))
        self.optimizer = torch.optim.Adam([*self.model.parameters(), self.log_variance], 0.02)
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.99)

    def train(self, steps: int) -> None:
        for _ in range(steps):
            self.optimizer.zero_grad()
            error = (self.model(self.inputs)[:, 0] - self.inputs.sum(1)).square().mean()
            (error / self.log_variance.exp() + self.log_variance).backward()
            self.optimizer.step()
            self.scheduler.step()

    def state(self) -> dict[str, Any]:
        return super().state() | {"log_variance": self.log_variance.item()}

    def save_as_trainer(self, path: str) -> None:
        """Write a checkpoint without gossip's help, as Lightning and Hugging Face's Trainer do."""
        torch.save({"model": self.model.state_dict(), "optimizer": self.optimizer.state_dict()}, path)

    def load_as_trainer(self, path: str) -> None:
        states = torch.load(path, weights_only=True)
        self.model.load_state_dict(states["model"])
        self.optimizer.load_state_dict(states["optimizer"])


def simulate(folder: str, **options: Any) -> Any:
    """Simulate two members of a linear classifier, as docs/torch.md of 0.6.0 shows it. Returns the `gossip.Run`."""
    torch.manual_seed(0)
    inputs = torch.randn(600, 8)
    labels = inputs[:, :3].argmax(1)

    def member(number: int) -> Any:
        model = torch.nn.Linear(8, 3)
        optimizer = torch.optim.AdamW(model.parameters())

        def step(progress: float) -> None:
            optimizer.param_groups[0]["lr"] = 0.1 * (1 - progress)
            optimizer.zero_grad()
            rows = 250 * number + torch.randint(250, (16,))
            torch.nn.functional.cross_entropy(model(inputs[rows]), labels[rows]).backward()
            optimizer.step()

        def evaluate() -> dict[str, Any]:
            logits, expected = model(inputs[500:]), labels[500:]
            accuracy = (logits.argmax(1) == expected).float().mean()
            return {"loss": torch.nn.functional.cross_entropy(logits, expected), "accuracy": accuracy}

        return model, optimizer, step, evaluate

    return gossip.torch.simulate(
        member, members=2, steps=60, step_s=0.2, link="10 mbit/s", delay_s=0.03, folder=folder, **options
    )
