"""Applies exchanges to a model: the replica, its parameter stores, and the defence. Begin with replica.py."""
