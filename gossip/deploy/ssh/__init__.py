"""Runs nodes on ssh hosts: reads the hostfile, installs, starts and watches nodes, fetches results."""
