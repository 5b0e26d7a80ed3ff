"""Starts and watches real processes, on loopback or in network namespaces. The entry point is `lab.Lab`."""
