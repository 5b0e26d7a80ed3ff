"""Schedules exchanges: chooses the partner, the frequency and the size."""
