"""Prints the line with which others join a loop's swarm, without giving away more than it must."""

from pathlib import Path

from gossip.loop.launch.environment import Launch
from gossip.loop.launch.trackers import print_unrecorded
from gossip.platforms import shell
from gossip.util.masking import masked_command


def invite_to_program(ticket: str, launch: Launch, folder: Path) -> None:
    """Print the command with which others run the program of `gossip run`. `folder` is this member's run folder."""
    own_data = "--own-data FOLDER " if launch.own_data else ""
    steps = f"--steps {launch.steps} " if launch.steps else ""
    command = f"{own_data}{steps}-- {masked_command(launch.run)}"
    print_unrecorded(f"gossip: others join with\n  gossip run --join {ticket} {command}", _without_ticket(folder))


def invite_to_callback(ticket: str, callback: str, folder: Path) -> None:
    """Print the call of the function named `callback` with which others join."""
    print_unrecorded(f'gossip: others join with {callback}("{ticket}")', _without_ticket(folder))


def _without_ticket(folder: Path) -> str:
    return (
        "gossip: a tracker may record this output, so it has no ticket. Others join with the one that this prints:\n"
        f"  gossip ticket {shell.quote(folder.absolute())}"
    )
