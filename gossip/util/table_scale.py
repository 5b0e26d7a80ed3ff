"""Constants for scaling tabular features, shared by data/sources/scaling.py and exported models.

Stored models depend on them, so they never change.
"""

# The margin for outliers. A column's typical range is scaled to 0..1, and values outside it are squashed into
# (-OUTLIER_MARGIN, 1 + OUTLIER_MARGIN). A larger margin gives outliers more weight. A smaller margin loses resolution
# for a member whose data lie outside the typical range.
OUTLIER_MARGIN = 3.0
SCALED_VALUE_MAX = 1e9  # scaled values are clipped to this magnitude before squashing, to keep them finite
