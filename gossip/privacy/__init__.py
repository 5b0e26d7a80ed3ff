"""Differential privacy for a member's own data (docs/privacy.md).

The data are read once, through the Gaussian mechanism, and synthetic samples are made from the noised statistics. The
node gets only those. So whatever it sends is post-processing, and needs no accounting of its own.
"""
