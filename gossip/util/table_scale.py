"""Constants for scaling tabular features, shared by data/sources/scaling.py and exported models.

Stored models depend on them, so they never change.
"""

# A column's typical range is scaled to 0..1, and values outside it are squashed into (-REACH, 1 + REACH). A larger
# REACH gives outliers more weight. A smaller REACH loses resolution for a participant whose data lie outside the
# typical range.
REACH = 3.0
SCALED_VALUE_MAX = 1e9  # scaled values are clipped to this magnitude before squashing, to keep them finite
