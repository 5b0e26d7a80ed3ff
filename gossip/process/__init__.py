"""Starts, finds and stops commands: on this machine, on a host, or in a cluster's queue.

    processes.py       this machine, in the background: it outlives us, and is found again by its record
    attached.py        this machine, as long as we live: it exchanges lines of text with us
    remote_process.py  a host or a cluster's machine, as long as we live: any command of a user's
    batch_systems.py   a cluster's queue: a job that outlives us, and is found again by its name

Standard library only: parts of it run on hosts where gossip is not installed yet (deploy/ssh/remote/).
"""
