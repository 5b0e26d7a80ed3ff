"""Refuses to start a program whose library cannot use the member's GPU, since it would quietly train on the CPU."""

import re
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple

from gossip.deploy.ssh.remote.gpus import CPU_ADVICE, VISIBLE_DEVICES
from gossip.errors import GossipError
from gossip.platforms.process.processes import output_or_empty

TIMEOUT_S = 300.0  # a slower import shows a slow disk, and nothing about the GPU
REASON_LENGTH_MAX = 400


class Library(NamedTuple):
    title: str
    users: str  # pattern of the modules whose import shows that a program may train with it
    trial: str  # computes on the GPU, because a build may find one for which it has no kernels
    remedy: str


LIBRARIES = {
    "torch": Library(
        "PyTorch",
        r"\w*torch\w*|\w*transformers|lightning|ultralytics|accelerate|diffusers|trl|peft|timm|unsloth|keras|fastai"
        r"|mmengine|monai|axolotl|llamafactory|setfit",
        "import torch; torch.ones(1, device='cuda').add(1).item()",
        "require a build of torch for this GPU and for the CUDA version that nvidia-smi shows",
    ),
    "jax": Library(
        "JAX",
        "jax|flax|optax|equinox|keras",
        "import jax; (jax.device_put(1.0, jax.devices('gpu')[0]) + 1).item()",
        "require jax[cuda12] or jax[cuda13], whichever nvidia-smi shows",
    ),
    "tensorflow": Library(
        "TensorFlow",
        "tensorflow|keras",
        "import sys, tensorflow as tf; tf.config.list_physical_devices('GPU') or sys.exit('it finds no GPU')",
        "require tensorflow[and-cuda]",
    ),
}


def check_gpu(command: Sequence[str], folder: Path, variables: Mapping[str, str]) -> None:
    """Try the GPU, if the program can see one, with the libraries that the program in `folder` may use.

    One that works is enough: a JAX program may have PyTorch for CPUs to load its data.

    Raises:
        GossipError: If none works.
    """
    if variables.get(VISIBLE_DEVICES) in ("", "-1"):
        return
    driver = output_or_empty("nvidia-smi", "--query-gpu=driver_version", "--format=csv,noheader").split()
    failures = []
    for library in _libraries_of(command, folder) if driver else ():
        argv = [sys.executable, "-P", "-c", library.trial]
        environment = {**variables, "XLA_PYTHON_CLIENT_PREALLOCATE": "false"}
        try:
            result = subprocess.run(argv, env=environment, capture_output=True, timeout=TIMEOUT_S, check=False)
        except subprocess.TimeoutExpired:
            return
        if result.returncode in (0, -signal.SIGTERM):  # Slurm ends a job with that signal
            return
        lines = result.stderr.decode(errors="replace").strip().splitlines() or ["it has crashed"]
        reason = next((line for line in reversed(lines) if re.match(r"[\w.]+Error: ", line)), lines[-1])
        failures.append(
            f"{library.title} cannot use the GPU with driver {driver[0]} ({reason[:REASON_LENGTH_MAX]}); "
            f"{library.remedy}"
        )
    if failures:
        raise GossipError(f"{'. '.join(failures)}. Or update the driver, or {CPU_ADVICE}")


def _libraries_of(command: Sequence[str], folder: Path) -> list[Library]:
    """Return the installed libraries that the project imports, or all if the command is not one of its scripts."""
    if Path(command[0]).is_absolute() or command[1:2] == ("run",):  # it has an environment of its own
        return []
    libraries = [library for name, library in LIBRARIES.items() if find_spec(name)]
    if not any(word.endswith(".py") or word == "-c" for word in command):
        return libraries
    sources = "\n".join([*command, *(path.read_text("utf-8", "replace") for path in folder.rglob("*.py"))])
    return [each for each in libraries if re.search(rf"\b(import|from)\s+([\w., ]+[ .,])?({each.users})\b", sources)]
