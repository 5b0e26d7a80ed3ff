"""Starts nodes: on this machine, in the background, by systemd, and on ssh hosts."""
