"""Finds the deployment that a command of `gossip deploy` means."""

import os
from pathlib import Path
from typing import TYPE_CHECKING

from gossip.commands.options import text_option

if TYPE_CHECKING:
    from gossip.deploy.ssh.deployment import StateFolder
    from gossip.deploy.ssh.operations import Operations

name_option = text_option("--name", "Name of the deployment.  [default: the only one]")


def state_root() -> Path:
    """Return the parent of the deployments' state folders: $GOSSIP_DEPLOY_STATE, or ./.gossip-deploy."""
    return Path(os.environ.get("GOSSIP_DEPLOY_STATE") or ".gossip-deploy")


def existing_state(name: str) -> StateFolder:
    from gossip.deploy.ssh.deployment import StateFolder

    return StateFolder.existing(state_root(), name)


def open_operations(state: StateFolder) -> Operations:
    """Return the deployment's operations, after refreshing the addresses of its rented machines."""
    from gossip.deploy.rented.fleet import refresh_machines
    from gossip.deploy.ssh.operations import Operations

    operations = Operations(state)
    refresh_machines(operations)
    return operations
