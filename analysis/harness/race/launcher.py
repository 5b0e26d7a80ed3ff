"""Imports one tool, and then forks a process for each host into that host's network namespace.

    python -m harness.race.launcher MODULE '{"NAMESPACE": SETTINGS, ...}'

If each host imported PyTorch by itself, starting a race would take as long as running it. The launcher exits when the
first host does, which tells the runner of a failed start. The other hosts continue.
"""

import importlib
import json
import os
import sys
from pathlib import Path

from harness.race.host import Settings


def enter_namespace(name: str) -> None:
    with Path("/run/netns", name).open("rb") as file:
        os.setns(file, os.CLONE_NEWNET)
    os.environ["GLOO_SOCKET_IFNAME"] = name  # a namespace's network interface has the same name


def launch(module_name: str, settings_json: str) -> None:
    module = importlib.import_module(f"harness.race.{module_name}")
    if "torch" in sys.modules:
        importlib.import_module("torch._dynamo")  # PyTorch would import this when a host creates its optimizer
    for namespace, settings in json.loads(settings_json).items():
        if os.fork() == 0:
            enter_namespace(namespace)
            module.run_host(Settings(**settings))
            return
    os.wait()


if __name__ == "__main__":
    launch(*sys.argv[1:])
