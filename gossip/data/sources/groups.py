"""Finds the column that identifies a patient, customer or object, and splits samples by such groups.

The samples of a group resemble each other. If a group is in both the training and the test set, the accuracy measures
how well the model recognises known groups, not how well it generalises to new groups. A column's title is its name in
the header.
"""

import hashlib
import re
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from itertools import pairwise

import numpy as np
from numpy.typing import NDArray

from gossip.data.sources.column import TableColumn, normalise_category
from gossip.data.sources.schema import NO_GROUP, Field, ReadOptions
from gossip.data.sources.source import HELD_OUT_SHARE, DataDiagnostics, Item
from gossip.data.sources.table import title_words
from gossip.errors import DataError

# Words that mark a column as an identifier, as in patient_no.
ID_WORDS = {
    "id",
    "no",
    "nr",
    "nbr",
    "num",
    "number",
    "nummer",
    "key",
    "code",
    "uid",
    "uuid",
    "identifier",
    "name",
    "ref",
    "hash",
    "pseudonym",
}
# Titles of columns that name an individual, alone or with one of the ID_WORDS.
INDIVIDUAL_WORDS = {
    "patient", "pat", "pt", "subject", "subj", "participant", "respondent", "person", "individual", "customer", "cust",
    "client", "user", "account", "member", "student", "pupil", "employee", "child", "donor", "household", "speaker",
    "player", "driver", "animal", "specimen", "lesion", "object", "case", "serial", "mrn", "pid", "patienten", "kunde",
    "kunden", "proband", "paciente", "cliente", "family", "device", "machine", "mouse", "recording", "usubj",
}  # fmt: skip
# These words can also name a category: a "subject" may be a person or a school subject.
AMBIGUOUS_WORDS = {"subject", "object", "animal", "family", "device", "machine", "lesion", "specimen", "pt"}
# An ID with one of these words in its title is the code of a category, such as admission_type_id.
CATEGORY_WORDS = {
    "type", "category", "cat", "class", "kind", "status", "level", "grade", "group", "region", "country", "state",
    "city", "district", "area", "zip", "postal", "ward", "department", "dept", "brand", "model", "colour", "color",
    "source", "channel", "diagnosis", "treatment", "drug", "year", "month", "week", "day", "species", "genre", "job",
}  # fmt: skip
SERIAL_CODE = re.compile(r"[a-z]{1,8}[-_ ]?0\d{2,}|[0-9a-f-]{16,}")  # P007, or a hash
NUMBERED_CODE = re.compile(r"(\S{1,40})[-_./]\w{1,8}")  # P007-2 or P007_left
SAMPLED_ROWS = 5_000  # the first rows, which are enough to recognise groups that only get a warning
GROUPS_MIN = 5
# The number of groups needed if the column's title does not clearly name an individual.
GROUPS_MIN_WITHOUT_TITLE = 20
REPEATED_SHARE_MIN = 0.02  # share of the rows that must repeat an earlier row's group
# Groups count as having one label each if the labels of their consecutive rows agree with this Cohen's kappa.
LABEL_AGREEMENT_MIN = 0.9
# If nearly all rows have the same label, any column has one label per value. So agreement counts as evidence only if
# random labels would be expected to disagree at least this many times.
EXPECTED_DISAGREEMENTS_MIN = 5


def group_ids(cells: Sequence[str]) -> list[str]:
    """Normalise identifiers, so that 007, 7 and 7.0 are one group. A missing one becomes ""."""
    by_cell = {cell: re.sub(r"^0*(\d+)(\.0)?$", r"\1", normalise_category(cell)[:256]) for cell in set(cells)}
    return list(map(by_cell.__getitem__, cells))


def guess_group(columns: Mapping[str, TableColumn], labels: Sequence[str]) -> str:
    """Return the title of a column of repeated identifiers, or "". Prefer the column with the fewest groups."""
    titles = [title for title, column in columns.items() if _is_repeated_identifier(title, column, labels)]
    return min(titles, key=lambda title: len(columns[title].counts), default="")


def has_repeats(column: TableColumn) -> bool:
    """Return whether enough rows repeat an earlier row's value for the column to hold groups."""
    if (values := column.plain_floats) is not None:
        values = values[np.isfinite(values)]
        return len(np.unique(values)) <= (1 - REPEATED_SHARE_MIN) * len(values)
    return len(column.counts) <= (1 - REPEATED_SHARE_MIN) * column.counts.total()


def may_be_group(column: TableColumn, labels: Sequence[str]) -> bool:
    """Return whether a column divides the rows into many small groups that each have one label."""
    groups = len(column.counts)
    rows = column.counts.total()
    if groups < GROUPS_MIN_WITHOUT_TITLE or 4 * groups**2 < rows or rows - groups < GROUPS_MIN_WITHOUT_TITLE:
        return False
    last_label: dict[str, str] = {}
    agreements = 0
    for cell, label in zip(column.text, labels, strict=True):
        if cell in column.counts:
            if last_label.get(cell) == label:
                agreements += 1
            last_label[cell] = label
    chance_agreement = _chance_agreement(labels)
    if (rows - groups) * (1 - chance_agreement) < EXPECTED_DISAGREEMENTS_MIN:
        return False
    return agreements / (rows - groups) - chance_agreement > LABEL_AGREEMENT_MIN * (1 - chance_agreement)


def needs_group_warning(title: str, column: TableColumn, field: Field, labels: Sequence[str]) -> bool:
    """Return whether a column that `guess_group` has not chosen deserves a warning."""
    words = title_words(title)
    if not CATEGORY_WORDS.isdisjoint(words):
        return False
    if words[-1:] == ["id"]:
        return GROUPS_MIN_WITHOUT_TITLE <= len(column.counts) <= column.counts.total() / 2
    if field.type == "number" and INDIVIDUAL_WORDS.isdisjoint(words):
        return _are_arbitrary_integers(column.numbers(field)[:SAMPLED_ROWS], labels) and may_be_group(column, labels)
    return may_be_group(column, labels)


def _are_arbitrary_integers(values: NDArray[np.float64], labels: Sequence[str]) -> bool:
    """Return whether the values are integers whose order says little about the label.

    A measurement that decides the label also has one label for each value, but neighbouring values share that label.
    """
    numbers, first_rows = np.unique(np.nan_to_num(values), return_index=True)
    if len(numbers) < GROUPS_MIN_WITHOUT_TITLE or (numbers % 1).any():
        return False
    ordered_labels = [labels[row] for row in first_rows.tolist()]
    changes = sum(first != second for first, second in pairwise(ordered_labels))
    return 2 * changes > len(numbers) * (1 - _chance_agreement(ordered_labels))


def _chance_agreement(labels: Sequence[str]) -> float:
    """Return the probability that two labels drawn at random are equal."""
    return sum((count / len(labels)) ** 2 for count in Counter(labels).values())


def has_group_prefixes(column: TableColumn, labels: Sequence[str]) -> bool:
    """Return whether unique codes begin with a group's identifier, as P007-1 and P007-2 do."""
    matches = [NUMBERED_CODE.fullmatch(cell) for cell in column.text[:SAMPLED_ROWS]]
    return may_be_group(TableColumn([match[1] if match else "" for match in matches]), labels[:SAMPLED_ROWS])


def names_only_first_rows(title: str, column: TableColumn, labels: Sequence[str]) -> bool:
    """Return whether an identifier stands only in each group's first row, as when merged cells are exported."""
    words = title_words(title)
    if (ID_WORDS | INDIVIDUAL_WORDS).isdisjoint(words) or 2 * column.counts.total() > len(labels):
        return False
    filled_down = list(column.text)
    for row in range(1, len(filled_down)):
        if filled_down[row] not in column.counts:
            filled_down[row] = filled_down[row - 1]
    return not has_repeats(column) and may_be_group(TableColumn(filled_down), labels)


def _is_repeated_identifier(title: str, column: TableColumn, labels: Sequence[str]) -> bool:
    """Judge from a column's title and values whether it identifies individuals that have several rows."""
    words = title_words(title)
    if len(words) == 1:  # split a fused title such as "patientid"
        suffix = next((end for end in ID_WORDS if words[0].removesuffix(end) in INDIVIDUAL_WORDS - {words[0]}), "")
        words = [words[0].removesuffix(suffix), suffix] if suffix else words
    nouns = [word for word in words if word not in ID_WORDS]
    has_id_word = bool(words) and (words[-1] in ID_WORDS or words[0] == "id")
    title_names_individual = words == ["id"] or (
        bool(nouns) and nouns[-1] in INDIVIDUAL_WORDS and (has_id_word or words == nouns[:1])
    )
    has_serial_codes = not isinstance(column.cells, np.ndarray) and any(
        SERIAL_CODE.fullmatch(cell.casefold()) for cell in column.cells[:100]
    )
    if not CATEGORY_WORDS.isdisjoint(words) or not (
        title_names_individual or has_serial_codes or (has_id_word and words[-1] not in ("code", "name"))
    ):
        return False
    groups = len(column.counts)
    rows = column.counts.total()
    if groups < max(GROUPS_MIN, 2 * len(set(labels))) or not has_repeats(column):
        return False
    values = column.plain_floats
    is_measurement = values is not None and bool((np.nan_to_num(values) % 1).any())
    if is_measurement or 2 * rows < len(labels):
        return False
    if not title_names_individual:
        return may_be_group(column, labels)
    if "id" in words:
        return True
    # "household" and "child_no" may be counts instead of IDs. In a column of counts, a few values fill many rows.
    if max(column.counts.values()) > max(rows / 8, 1.5 * rows / groups):
        return False
    if has_id_word and words[-1] != "name":
        return True
    # A "subject" may be a person or a field of study. Under such an ambiguous title, words such as "History" are
    # treated as categories even if each word has a single label, because that is also true of a predictive category.
    most_values_have_digits = 2 * sum(any(map(str.isdecimal, cell)) for cell in column.counts) > groups
    if words[0] in AMBIGUOUS_WORDS and not (most_values_have_digits and words[0] == "subject"):
        return most_values_have_digits and may_be_group(column, labels)
    return groups >= (10 if most_values_have_digits else GROUPS_MIN_WITHOUT_TITLE)


def resolve_group_splits(
    items: list[Item], title: str, options: ReadOptions, diagnostics: DataDiagnostics
) -> list[Item]:
    """Report the groups in the column `title`, and handle those that occur in both the training and the test split.

    If the user chose the column, each such group is moved entirely into one split. Otherwise only a warning is
    added.
    """
    if not title:
        return items
    hint = "" if options.has_explicit_group else f" (it looks like an identifier; --group {NO_GROUP} switches this off)"
    splits_by_group: defaultdict[str, set[bool]] = defaultdict(set)
    for item in items:
        splits_by_group[item.group].add(bool(item.is_held_out))
    splits_by_group.pop("", None)
    leaking_groups = {group for group, splits in splits_by_group.items() if len(splits) > 1}
    if leaking_groups and not options.has_explicit_group:
        diagnostics.add(
            f"values of {title} that the given split both trains on and holds out, which inflates the accuracy "
            f"(--group {title} keeps each in one split)",
            *sorted(leaking_groups),
        )
        return items
    diagnostics.add(
        f"groups by {title}, which is not a feature; each is either trained on or held out{hint}", *splits_by_group
    )
    diagnostics.add(f"groups by {title} that were in both splits, moved to one split", *sorted(leaking_groups))
    ungrouped = [item.name for item in items if not item.group]
    if options.is_private and options.has_explicit_group:
        diagnostics.add(
            f"samples without a {title}, not trained on because their group cannot be protected", *ungrouped
        )
    else:
        diagnostics.add(
            f"samples without a {title}, each taken as a group of its own (if they belong to other groups, the "
            "accuracy is too high)",
            *ungrouped,
        )
    return [
        item._replace(is_held_out=is_held_out(item.group)) if item.group in leaking_groups else item for item in items
    ]


def is_held_out(group: str, share: float = HELD_OUT_SHARE) -> bool:
    """Return whether a group belongs to the test set, which gets the fraction `share` of all groups.

    The choice is a hash of the identifier, so it is the same on every machine and in later versions of the table.
    """
    return _hash_to_unit_interval(group) < share


def held_out_by_group(items: Sequence[Item], share: float, seed: int | None) -> set[int]:
    """Choose whole groups to hold out, stratified by each group's most frequent label.

    Args:
        items: The samples. A sample without a group is a group of its own.
        share: The share of the groups to hold out.
        seed: With a seed, exactly `share` of each class's groups is drawn at random. With None, the share is
            approximate, but a group stays in its split when more groups are added.

    Returns:
        Indices into `items`.

    Raises:
        DataError: If no class has two groups.
    """
    indices_by_group: defaultdict[str, list[int]] = defaultdict(list)
    for index, item in enumerate(items):
        indices_by_group[item.group or item.name].append(index)
    salt = "" if seed is None else f"{seed}:"
    by_label: defaultdict[str, list[str]] = defaultdict(list)
    for group in sorted(indices_by_group, key=lambda group: _hash_to_unit_interval(salt + group)):
        ((label, _),) = Counter(items[index].label for index in indices_by_group[group]).most_common(1)
        by_label[label].append(group)
    held_out = []
    for groups in by_label.values():
        count = sum(is_held_out(group, share) for group in groups) if seed is None else round(share * len(groups))
        held_out += groups[: min(max(count, 1), len(groups) - 1)]
    if not held_out:
        raise DataError(
            f"--group: no class has two of the {len(indices_by_group):,} groups, so none can be held out; "
            f"choose a column with more values, or --group {NO_GROUP}"
        )
    return {index for group in held_out for index in indices_by_group[group]}


def _hash_to_unit_interval(text: str) -> float:
    """Hash text to a number in [0, 1)."""
    return int.from_bytes(hashlib.sha256(text.encode(errors="replace")).digest()[:6]) / 2**48
