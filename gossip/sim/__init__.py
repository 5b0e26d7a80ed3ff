"""The simulator: runs the production node code in virtual time, with one event queue and one seed."""
