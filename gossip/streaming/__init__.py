"""A large model in a swarm without a copy of it: exchanges work on one slice at a time, where its tensors are."""
