"""Defines the benchmarks of run.py, stores their raw results, and generates the tables and plots from them."""
