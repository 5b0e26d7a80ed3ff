"""A `gossip` node that spoils the models of its peers, with one of the mixers that simulated bad members have.

Started before the usual command line: bad_node.py ATTACK PYTHON -m gossip node ...
"""

from __future__ import annotations

import sys

from gossip.__main__ import main
from gossip.mixing import replica
from gossip.sim.bad_members import ATTACKS, SPOILED_DATA
from gossip.training.trainer import Trainer


def bad(attack: str) -> tuple[str, ...]:
    """The prefix of a node's command line that makes it bad. attack: one of ATTACKS but "flood"."""
    return sys.executable, __file__, attack


if __name__ == "__main__":
    replica.Mixer = ATTACKS[sys.argv[1]]  # type: ignore[misc]
    if spoil := SPOILED_DATA.get(sys.argv[1]):
        honest = Trainer.__init__
        Trainer.__init__ = lambda self, train, seed, model, data, *more, **named: honest(
            self, train, seed, model, spoil(data), *more, **named
        )
    sys.argv = ["gossip", *sys.argv[5:]]
    main()
