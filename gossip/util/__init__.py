"""Small helpers that know nothing of training or of the swarm."""
