"""Public listings of runs: signed entries, in a folder or on a web server, through which volunteers find a swarm."""
