"""`python -m gossip.deploy.supervisor`. Rented machines' watchdogs recognise a supervisor by this command line."""

import sys

import msgspec

from gossip.deploy.supervisor.command import Member
from gossip.deploy.supervisor.restarts import Supervisor
from gossip.errors import GossipError


def main() -> None:
    """Supervise the `Member` that standard input describes."""
    try:
        print(f"gossip: this member has {Supervisor(msgspec.json.decode(sys.stdin.buffer.read(), type=Member)).run()}")
    except GossipError as error:
        print(f"gossip: {error}")
        sys.exit(1)


if __name__ == "__main__":
    main()
