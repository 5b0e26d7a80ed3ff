"""Races gossip against the installed packages of hivemind, Flower and PyTorch, in network namespaces.

runner.py starts the hosts and measures them. Each `*_host.py` is the program that one host runs for one tool.
"""
