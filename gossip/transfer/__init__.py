"""Sends and receives whole models, for newcomers and for means. `ModelTransfer` is the one way in."""
