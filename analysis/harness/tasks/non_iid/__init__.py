"""Trains a small convnet on members that hold different classes. bench/non_iid.py is the command line."""
