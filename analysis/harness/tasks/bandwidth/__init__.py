"""Trains a transformer on four texts, at a budget of bits per parameter and step."""
