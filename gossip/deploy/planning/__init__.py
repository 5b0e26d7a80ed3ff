"""Estimates what a run will cost, and which machines are worth their price."""
