"""Credits the contributors to a run, based on the members' signed reports about each other."""
