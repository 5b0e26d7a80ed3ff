"""Runs `gossip deploy` from a checkout: python deploy/swarm.py up | status | logs | add | ... | collect | down.

The deployment's state is stored in the checkout, regardless of the working directory.
"""

import os
from pathlib import Path

import click

from gossip.commands.deploy import Commands, deploy
from gossip.ui import streams

STATE_DIR = Path(__file__).resolve().parents[1] / ".gossip-deploy"


@click.group(cls=Commands, commands=deploy.commands, context_settings={"help_option_names": ["-h", "--help"]})
def swarm() -> None:
    """Deploy a gossip swarm to machines that your ssh can reach."""


if __name__ == "__main__":
    os.environ["GOSSIP_DEPLOY_STATE"] = os.environ.get("GOSSIP_DEPLOY_STATE") or str(STATE_DIR)
    streams.prepare()
    swarm(prog_name="python deploy/swarm.py")
