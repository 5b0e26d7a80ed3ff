"""Starts and watches real processes, on loopback or in network namespaces. Begin with `lab.Lab`."""
