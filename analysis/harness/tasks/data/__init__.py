"""The measurements of bench/data.py: slow downloads, killed processes and limited memory."""
