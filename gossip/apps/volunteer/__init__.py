"""Lends this machine to trainings of others, while nobody here needs it."""
