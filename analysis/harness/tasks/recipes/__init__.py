"""Training recipes that were written for one machine, and what they give when their steps are divided."""
