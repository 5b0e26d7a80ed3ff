"""The update rule, which adjusts a node's learning rate and decides which parameters it averages with its peers.

ALGORITHM.md explains it, and docs/reference/rule.md how to replace it.
"""

from gossip.rule.layout import Layout
from gossip.rule.rule import Controls, Rule, State

__all__ = ["Controls", "Layout", "Rule", "State"]
