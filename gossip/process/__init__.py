"""Places where a command can run: how it is started there, found again, looked at and stopped.

    processes.py      this machine, in the background: it outlives us, and is found again by its record
    attached.py       this machine, as long as we live: it talks with us in lines
    child_guard.py    this machine, as long as we live: any command of a user's
    remote_process.py      a host or a cluster's machine, as long as we live: any command of a user's
    batch_systems.py  a cluster's queue: a job that outlives us, and is found again by its name

Standard library only: parts of it run on hosts where gossip is not installed yet (deploy/ssh/remote/).
"""
