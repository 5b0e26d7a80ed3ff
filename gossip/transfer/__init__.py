"""Sends and receives whole models, for newcomers and for averaging. `ModelTransfer` is the entry point."""
