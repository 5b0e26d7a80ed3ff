"""Writes and reads the files of a run's folder: checkpoints, models, results and the state needed to rejoin."""

from gossip.runs.folder import RunFolder, RunLock, load_parameters

__all__ = ["RunFolder", "RunLock", "load_parameters"]
