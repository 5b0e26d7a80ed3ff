"""The update rule: what a member does at a step, what it offers, and what it does at an exchange.

docs/algorithm.md explains it, and how to replace it.
"""

from gossip.rule.layout import Layout
from gossip.rule.rule import Controls, Rule, State

__all__ = ["Controls", "Layout", "Rule", "State"]
