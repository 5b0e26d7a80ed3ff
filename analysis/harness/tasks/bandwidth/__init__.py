"""Measures model quality at a budget of bits per parameter and step. bench/bandwidth.py is the command line."""
