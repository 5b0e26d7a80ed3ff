"""A persistent job queue that runs commands in order, and in parallel where resources allow."""
