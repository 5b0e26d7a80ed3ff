"""Runs a `gossip` node that attacks its peers' models, with one of the simulator's attacks.

Use it as a prefix of the usual command line: bad_node.py ATTACK PYTHON -m gossip node ...
"""

import sys

from gossip.__main__ import main
from gossip.builtin.training.trainer import Trainer
from gossip.sim.bad_members import ATTACKS, DATA_POISONING


def attacker_prefix(attack: str) -> tuple[str, ...]:
    """Return the command prefix that makes a node attack. `attack` is any key of ATTACKS except "flood"."""
    return sys.executable, __file__, attack


if __name__ == "__main__":
    attack = sys.argv[1]
    original_init = Trainer.__init__
    corrupt = DATA_POISONING.get(attack, lambda data: data)
    Trainer.__init__ = lambda self, train, seed, model, data, *args, **kwargs: original_init(
        self, train, seed, model, corrupt(data), *args, **kwargs, new_replica=ATTACKS[attack]
    )
    sys.argv = ["gossip", *sys.argv[5:]]  # drop "bad_node.py ATTACK PYTHON -m gossip"
    main()
