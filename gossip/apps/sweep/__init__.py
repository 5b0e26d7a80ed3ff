"""Hyperparameter sweeps: the search space, trials on parallel processes, early stopping, and the ranking."""
