"""Finds, downloads and reads data sets, and divides their training samples among the nodes."""
