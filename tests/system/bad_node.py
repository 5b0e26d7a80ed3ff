"""A `gossip` node that spoils the models of its peers, with one of the replicas that simulated bad members have.

Started before the usual command line: bad_node.py ATTACK PYTHON -m gossip node ...
"""

from __future__ import annotations

import sys

from gossip.__main__ import main
from gossip.sim.bad_members import ATTACKS, SPOILED_DATA
from gossip.training.trainer import Trainer


def bad(attack: str) -> tuple[str, ...]:
    """The prefix of a node's command line that makes it bad. attack: one of ATTACKS but "flood"."""
    return sys.executable, __file__, attack


if __name__ == "__main__":
    attack, honest = sys.argv[1], Trainer.__init__
    spoil = SPOILED_DATA.get(attack, lambda data: data)
    Trainer.__init__ = lambda self, train, seed, model, data, *more, **named: honest(
        self, train, seed, model, spoil(data), *more, **named, new_replica=ATTACKS[attack]
    )
    sys.argv = ["gossip", *sys.argv[5:]]
    main()
