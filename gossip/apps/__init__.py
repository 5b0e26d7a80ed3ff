"""Applications built on the training library. Only the command-line code imports them.

They are the web dashboard (board), the job queue, hyperparameter sweeps, public listings of runs (directory), and
donating spare compute to other people's runs (volunteer).
"""
