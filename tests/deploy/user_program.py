"""A Hugging Face script that knows nothing of gossip, and writes no checkpoints. It prints what it was given."""

import json
import os
import sys
import time
from pathlib import Path
from typing import Any

import torch
import transformers

print("arguments", json.dumps(sys.argv[1:]), "token", os.environ.get("HUB_TOKEN"))
X = torch.randn(4096, 4, generator=torch.Generator().manual_seed(0))


class Line(torch.nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layer = torch.nn.Linear(4, 1, bias=False)

    def forward(self, x: Any, labels: Any) -> dict[str, Any]:
        time.sleep(0.002 if Path(sys.argv[1]).exists() else 0.25)  # the test creates that file to let the run end
        return {"loss": (self.layer(x) - labels).square().mean()}


settings = {"report_to": "none", "use_cpu": True, "save_strategy": "no", "lr_scheduler_type": "constant"}
arguments = transformers.TrainingArguments("out", max_steps=2000, learning_rate=0.03, **settings)
data = [{"x": x, "labels": x @ torch.tensor([[1.0], [2.0], [3.0], [4.0]])} for x in X]
trainer = transformers.Trainer(Line(), arguments, train_dataset=data)
trainer.train()
trainer.save_model("out/final")
