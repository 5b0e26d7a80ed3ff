"""Lends this machine to other people's runs while nobody here needs it."""
