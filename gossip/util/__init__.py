"""Small helpers that know nothing of training or of the swarm. They use the standard library only."""
