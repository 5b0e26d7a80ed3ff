"""The update rule: what a member does at a step, what it offers, and what it does at an exchange."""

from gossip.rule.rule import Rule

__all__ = ["Rule"]
