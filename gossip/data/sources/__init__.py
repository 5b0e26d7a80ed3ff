"""Reads users' own labelled data from folders, archives, tables and arrays."""
