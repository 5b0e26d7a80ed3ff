"""Keys and identities: the swarm owner's signing key, and the recovery phrase from which a user's node keys derive."""
