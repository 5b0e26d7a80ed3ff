"""Finds the classes in which the common model does far worse on one member's samples than on everybody else's.

The accuracy over all members hides that from a small member, for example one whose labels are swapped.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from gossip.protocol.run_state.scores import Counts
from gossip.runs.class_report import NAMES_SHOWN
from gossip.util.text import first_of

GAP = 0.3  # minimum accuracy gap to report; smaller gaps are normal, because members' data differ
FALSE_ALARMS = 0.001  # false-positive rate per member, over all of its classes

Worse = dict[str, dict[str, int]]
"""By class: `right` and `samples` of this member, `others_right` and `others_samples` of the rest."""


def worse_on_own(own: Counts, everybodys: Counts, classes: Sequence[str]) -> Worse:
    """Return the classes whose local accuracy is significantly lower, by at least GAP. `everybodys` includes `own`.

    A class that no other member has tested is never among them.
    """
    shared = [label for label in own if label < len(classes) and everybodys[label][1] > own[label][1]]
    found = {}
    for label in shared:
        right, samples = own[label]
        others_right, others = everybodys[label][0] - right, everybodys[label][1] - samples
        is_far = others_right / others - right / samples >= GAP
        if is_far and _chance(right, samples, *everybodys[label]) < FALSE_ALARMS / len(shared):
            counts = {"right": right, "samples": samples, "others_right": others_right, "others_samples": others}
            found[classes[label]] = counts
    return found


def worse_notes(worse: Worse) -> list[str]:
    """Return warnings for the user about the classes in `worse`."""
    if not worse:
        return []
    shown = [
        f"{name} ({each['right']:,} of {each['samples']:,} right, against {each['others_right']:,} of "
        f"{each['others_samples']:,})"
        for name, each in worse.items()
    ]
    return [
        f"the model does far worse on your samples than on the other members': {first_of(shown, NAMES_SHOWN)}",
        "  check whether your labels are swapped or mean something else, and whether your data have other units or "
        "come from another kind of source",
    ]


def _chance(right: int, samples: int, all_right: int, all_samples: int) -> float:
    """Return the p-value of at most `right` correct among `samples`, by Fisher's one-sided exact test."""
    wrong, ways = all_samples - all_right, _log_choose(all_samples, samples)
    return sum(
        math.exp(_log_choose(all_right, count) + _log_choose(wrong, samples - count) - ways)
        for count in range(max(0, samples - wrong), right + 1)
    )


def _log_choose(total: int, count: int) -> float:
    return math.lgamma(total + 1) - math.lgamma(count + 1) - math.lgamma(total - count + 1)
