"""Rents cloud machines for a deployment, and makes sure that they are deleted again."""
