"""Runs nodes on real machines, with real sockets, threads and files. `gossip.sim` is the simulated counterpart."""
