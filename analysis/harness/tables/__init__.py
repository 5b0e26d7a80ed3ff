"""The benchmarks of run.py: what they measure, their rows, and the documents that are made from these."""
