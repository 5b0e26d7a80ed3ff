"""Connects a user's own training loop to a swarm, independently of the library that it trains with."""
