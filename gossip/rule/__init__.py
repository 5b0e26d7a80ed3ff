"""The update rule, which controls a member's steps, its offers and its exchanges.

docs/algorithm.md explains it, and how to replace it.
"""

from gossip.rule.layout import Layout
from gossip.rule.rule import Controls, Rule, State

__all__ = ["Controls", "Layout", "Rule", "State"]
