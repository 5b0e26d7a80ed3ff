"""Trains a small convnet on nodes that hold different classes. bench/non_iid.py is the command line."""
