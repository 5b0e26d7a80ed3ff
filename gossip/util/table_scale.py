"""The constants by which a table's numbers are scaled: in data/sources/scaling.py, and in an exported model.

Stored models depend on them, so they never change.
"""

# Widths of a column's usual range by which a feature can lie outside it. With more, outliers weigh more in a step; with
# less, a member whose numbers lie beyond the first member's has less room to tell them apart.
REACH = 3.0
SHARE_MAX = 1e9  # widths; larger numbers are taken for this one, so that none is infinite
