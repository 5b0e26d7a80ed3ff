"""Differential privacy for a participant's local training data (docs/reference/privacy.md).

The data are read once, through the Gaussian mechanism, and synthetic samples are made from the noised statistics.
Training sees only the synthetic samples. Everything that is sent to peers is therefore post-processing, and spends no
further privacy budget.
"""
