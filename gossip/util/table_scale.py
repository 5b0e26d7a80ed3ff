"""The constants by which a table's numbers are scaled: in data/sources/scaling.py, and in an exported model.

Stored models depend on them, so they never change.
"""

# A column's typical range is scaled to 0..1, and values outside it are squashed into (-REACH, 1 + REACH). A larger
# value gives outliers more weight. A smaller one loses resolution for members whose values lie outside the range.
REACH = 3.0
SHARE_MAX = 1e9  # scaled values are clipped to this magnitude before squashing, to keep them finite
