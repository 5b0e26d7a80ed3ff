"""What an exchange does to a model: the mixer, the replica, and the policy that decides how far to follow a peer."""
