"""Public listings ("directories") of training runs that anybody can join.

A directory is a folder or a web server with one signed entry per run.
"""
