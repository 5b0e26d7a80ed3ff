"""`run.py quick`: small seeded simulations that show in minutes what a change to the algorithm does."""
