"""Directories of runs: signed entries, in a folder or on a web server, with which strangers find a swarm."""
