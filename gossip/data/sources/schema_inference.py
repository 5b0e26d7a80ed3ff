"""Infers a table's schema, or applies --label and --group to a schema that the user wrote.

A column's title is its name in the header. "Private" data are trained on with differential privacy (the option
--epsilon). Inferred settings get no noise, so for private data they must not depend on a single row.

This module decides each column's role, and `field_inference.py` its type and notation.
"""

import hashlib
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

import msgspec
import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from gossip.data.sources.column import TableColumn, as_text, normalise_category
from gossip.data.sources.field_inference import EVIDENCE_ROWS, infer_fields, with_missing_codes
from gossip.data.sources.groups import (
    group_ids,
    guess_group,
    has_group_prefixes,
    has_repeats,
    names_only_first_rows,
    needs_group_warning,
)
from gossip.data.sources.labels import SPLIT_TITLES, label_column, normalise_title, unify_label_spellings
from gossip.data.sources.mixed_units import units_of
from gossip.data.sources.numerals import PARSED_SHARE_MIN
from gossip.data.sources.other_tasks import check_guessed_label, check_listed_recordings, missing_label_error
from gossip.data.sources.parts import HELD_OUT_BY_SPLIT
from gossip.data.sources.schema import NO_GROUP, Field, ReadOptions, Role, Schema
from gossip.data.sources.source import DataDiagnostics
from gossip.data.sources.split_flags import is_flag_column
from gossip.data.sources.stability import refuse_unstable
from gossip.data.sources.table import (
    Table,
    columns_in_schema,
    find_title,
    split_compounds,
    split_named_compounds,
    title_words,
)
from gossip.data.sources.typed_values import BINARY_PREFIX
from gossip.errors import DataError

# Without a header, a first column with at most this many distinct values may be the label.
FIRST_COLUMN_CLASSES_MAX = 10
ROW_NUMBER_TITLES = {"", "index", "indexlevel0", "unnamed0", "no", "nr", "row", "rownumber", "rownames"}
NUMBER_WORDS = {"no", "nr", "num", "number", "nummer", "key"}  # last word of an ID title, as in customer_no
# Words that end in "id" without naming an identifier.
NON_ID_WORDS = {"acid", "fluid", "grid", "humid", "hybrid", "lipid", "liquid", "paid", "solid", "void"}
# A column of mostly unique cells counts as free text if their average length is at least this.
FREE_TEXT_CHARS = 20

Columns = Mapping[str, TableColumn]


class _Units(NamedTuple):
    """The rows or groups that differential privacy protects."""

    representatives: NDArray[np.intp]  # one row of each unit, in ascending order
    by_row: NDArray[np.intp]  # each row's unit, as an index into `representatives`; -1 for a row without a group
    describe: Callable[[int], str]  # names a unit


def infer_schema(
    table: Table, name: str, label: str, options: ReadOptions, diagnostics: DataDiagnostics
) -> tuple[Schema, Columns]:
    """Infer a table's schema, except for the classes, which are collected later from the readable rows.

    Args:
        table: The table, with at least one row.
        name: Its name in messages.
        label: The value of --label, or "".
        options: With `is_private`, each guess is checked not to depend on one row, and is reported to `on_guess`.
            With a group too, the guesses rest on one row of each group, so every threshold counts groups.
        diagnostics: Receives the guesses that the user should know of.

    Returns:
        The schema, and the table's columns, keyed by the schema's column names.

    Raises:
        DataError: If the label is unclear, a named column is absent, or one private row decides a guess.
    """
    if not options.is_private:
        guesser = _Guesser(table, name, label, options, diagnostics)
        return guesser.schema(), guesser.columns
    units = _protected_units(table, name, options)
    guesser = _Guesser(table.with_rows(units.representatives), name, label, options, diagnostics)
    _refuse_unstable_guesses(table, units, name, label, options)
    options.on_guess(_describe_fields(guesser.fields))
    schema = guesser.schema()
    if not options.has_explicit_group:
        return schema, guesser.columns
    return schema, {title: TableColumn(cells) for title, cells in columns_in_schema(table, schema, name).items()}


def apply_label_and_group_options(schema: Schema, name: str, label: str, group: str) -> Schema:
    """Apply --group to the user's schema. Raises DataError if `label` is not the schema's label column."""
    titles = list(schema.columns)
    if label and _title_for(label, titles, name) != schema.column_with("label"):
        raise DataError(
            f'{name}: the label should be {label}, but the schema has role = "label" for '
            f"{schema.column_with('label')}; change the schema"
        )
    if not group:
        return schema
    fields = dict(schema.columns)
    if previous := schema.column_with("group"):
        fields[previous] = replace(fields[previous], role="ignore")
    if title := resolve_group_option(group, titles, schema.column_with("label"), name):
        fields[title] = replace(fields[title], role="group")
    return replace(schema, columns=fields)


def resolve_group_option(group: str, titles: Sequence[str], label: str, name: str) -> str:
    """Return the title that --group names, or "" for none. Raises DataError if it is absent or the label."""
    if group in ("", NO_GROUP):
        return ""
    title = _title_for(group, titles, f"--group: {name}")
    if title == label:
        raise DataError(f"--group {group}: that column is the label; expected one that identifies a patient or object")
    return title


def unusable_type(column: TableColumn) -> str:
    """Say what a column holds if that is neither numbers, dates nor words, or else return ""."""
    cells = list(column.counts)[:200]
    if not cells:
        return "that are empty"
    if 2 * sum(cell.startswith(BINARY_PREFIX) for cell in cells) > len(cells):
        return "that hold binary data"
    if 2 * sum(cell[0] + cell[-1] == "[]" for cell in cells) > len(cells):
        return "that hold lists other than numbers of one length"
    if 2 * sum(cell[0] + cell[-1] == "{}" for cell in cells) > len(cells):
        return "that hold objects without common keys"
    return ""


def is_free_text(column: TableColumn) -> bool:
    """Return whether a column holds sentences rather than categories or identifiers."""
    if unusable_type(column):
        return False
    cells = list(column.counts)[:200]
    has_phrases = 2 * sum(" " in cell or not cell.isascii() for cell in cells) > len(cells)
    return has_phrases and sum(len(cell.encode(errors="replace")) for cell in cells) >= FREE_TEXT_CHARS * len(cells)


def _title_for(wanted: str, titles: Sequence[str], name: str) -> str:
    index = label_column(titles, wanted, name)
    assert index is not None
    return titles[index]


class _Guesser:
    """Infers a schema in two stages: the column types in the constructor, then the label and group in `schema`."""

    def __init__(self, table: Table, name: str, label: str, options: ReadOptions, diagnostics: DataDiagnostics) -> None:
        self._table = table
        self._name = name
        self._label = label
        self._options = options
        self._diagnostics = diagnostics
        by_title = table.by_title()
        self._headers = dict(zip(by_title, table.headers, strict=False))
        identifiers = [title for title in by_title if self._headers[title] and self._is_named_like_id(title)]
        # Compound cells such as 120/80 are split into several columns, except in the columns with these titles.
        titles_kept_whole = [*options.known_columns, options.group, *identifiers]
        if (label_index := label_column(table.headers, label, name)) is not None:
            titles_kept_whole.append(list(by_title)[label_index])
        cells = split_compounds(split_named_compounds(by_title, options.known_columns), titles_kept_whole)
        self.columns = {title: TableColumn(column_cells) for title, column_cells in cells.items()}
        self.fields = infer_fields(self.columns)
        self._ignore_reasons: dict[str, str] = {}  # why a column is ignored
        for title, column in self.columns.items():
            self.fields[title] = with_missing_codes(column, self.fields[title])
            if self._is_split_column(title):
                self._set_role(title, "split")
            elif reason := self._reason_to_ignore(title):
                self._ignore_reasons[title] = reason
                self._set_role(title, "ignore")

    def schema(self) -> Schema:
        """Choose the label and the group. Raises DataError."""
        if flags := self._flag_column():
            self._set_role(flags, "split")
        label = self._guess_label(flags)
        self.fields[label] = Field(role="label")
        check_listed_recordings(self.columns, self.fields, self._name, self._diagnostics)
        if group := self._guess_group(label):
            self.fields[group] = Field(role="group")
        for title in [title for title, field in self.fields.items() if field.role == "split"][1:]:
            self._set_role(title, "ignore")
        for title, reason in self._ignore_reasons.items():
            self.columns[title].clear_cache()
            if self.fields[title].role == "ignore":
                self._diagnostics.add_feature_warning(f"columns of {self._name} {reason}, left out", title)
        return Schema(dialect=self._table.dialect, columns=self.fields)

    def _set_role(self, title: str, role: Role) -> None:
        self.fields[title] = Field(role=role, type=self.fields[title].type if role == "ignore" else None)

    def _flag_column(self) -> str:
        """Return the title of a column such as is_valid, unless it has to be the label, or there is a split column."""
        index = label_column(self._table.headers, self._label, self._name)
        label = "" if index is None else list(self._headers)[index]
        titles = [title for title in self.columns if title != label]
        flags = next((title for title in titles if is_flag_column(title, self.columns[title], bool(label))), "")
        if not flags or any(field.role == "split" for field in self.fields.values()):
            return ""
        others = [title for title in titles if title != flags]
        has_label = label or any(map(self._has_few_categories, others))
        return flags if has_label or any(map(self._has_few_integers, others[:1] + others[-1:])) else ""

    def _is_split_column(self, title: str) -> bool:
        if normalise_title(title) not in SPLIT_TITLES:
            return False
        counts = self.columns[title].counts
        split_counts = Counter[bool | None]()
        for cell, count in counts.items():
            if cell.casefold() in HELD_OUT_BY_SPLIT:
                split_counts[HELD_OUT_BY_SPLIT[cell.casefold()]] += count
        if split_counts[True] and split_counts[False]:
            return 2 * split_counts.total() > counts.total()
        return not self._options.is_private and split_counts.total() >= PARSED_SHARE_MIN * counts.total()

    def _reason_to_ignore(self, title: str) -> str:
        column = self.columns[title]
        field = self.fields[title]
        if self._options.is_private and column.counts.total() < EVIDENCE_ROWS:
            return "that are nearly empty"
        if find_title(title, self._options.known_columns):
            return ""
        if field.type == "number" and self._is_named_like_id(title) and self._are_row_numbers(column.numbers(field)):
            return "that only number the rows"
        if field.type == "category" and 2 * len(column.counts) > len(column.cells):
            if is_free_text(column):
                return "that hold free text"
            if len(units := units_of(column)) > 1:
                return f"that mix units which gossip cannot convert ({', '.join(units)})"
            # Count distinct hashes, which takes less memory than a set of strings.
            hashes = np.fromiter(map(hash, map(normalise_category, column.counts)), np.int64)
            if 2 * len(np.unique(hashes)) > len(column.cells):
                return unusable_type(column) or "whose text is constant or rarely repeats"
        return ""

    def _is_named_like_id(self, title: str) -> bool:
        header = self._headers.get(title, title)
        word = normalise_title(header)
        if word in ROW_NUMBER_TITLES or not NUMBER_WORDS.isdisjoint(title_words(header)[-1:]):
            return True
        return word.endswith("id") and word not in NON_ID_WORDS

    def _are_row_numbers(self, values: NDArray[np.float64]) -> bool:
        """Return whether the values look like row identifiers. Without a header, they must be consecutive."""
        numbers = values[np.isfinite(values)]
        if len(numbers) <= 2:
            return False
        if not any(self._table.headers):
            return bool((np.diff(numbers) == 1).all())
        return bool((numbers == np.rint(numbers)).all()) and 2 * len(np.unique(numbers)) > len(numbers)

    def _guess_label(self, flags: str) -> str:
        """Choose the label column, other than the one with the title `flags`.

        The order of preference is: a column with a label-like title, the only categorical column, and the first or last
        column if it holds a few distinct integers.
        """
        titles = list(self.columns)
        headers = [self._headers.get(title, title) for title in titles]
        index = label_column(self._table.headers, self._label, self._name)
        if index is not None:
            return list(self._headers)[index]
        group = find_title(self._options.group, titles)
        text_candidates = [title for title in titles if self._has_few_categories(title) and title != group]
        ends = [title for title in titles if title != flags]
        integer_candidates = [
            title for title in (ends[-1], ends[0]) if self._has_few_integers(title) and title != group
        ]
        candidates = text_candidates or integer_candidates
        if len(candidates) == 1:
            if header := self._headers.get(candidates[0]):
                check_guessed_label(candidates[0], self.columns, self.fields, self._name)
                self._diagnostics.add(
                    "taken for the label, though its name does not say so (--label chooses another)", header
                )
            return candidates[0]
        is_last_column_likelier = titles[-1] in text_candidates and titles[0] not in text_candidates
        if (
            not any(headers)
            and is_last_column_likelier
            and len(set(self.columns[titles[0]].text)) > FIRST_COLUMN_CLASSES_MAX
        ):
            self._diagnostics.add(
                "taken for the label, since it is the last column (--label chooses another)", titles[-1]
            )
            return titles[-1]
        raise missing_label_error(self.columns, self.fields, self._name)

    def _has_few_categories(self, title: str) -> bool:
        column = self.columns[title]
        return self.fields[title].type == "category" and 2 <= len(set(column.text)) <= len(column.cells) / 2

    def _has_few_integers(self, title: str) -> bool:
        if self.fields[title].type != "number":
            return False
        values = self.columns[title].numbers(self.fields[title])
        numbers = np.unique(values[np.isfinite(values)])
        return bool((numbers == np.rint(numbers)).all()) and 2 <= len(numbers) <= min(100, len(values) / 2)

    def _guess_group(self, label: str) -> str:
        if self._options.group:
            return resolve_group_option(self._options.group, list(self.columns), label, self._name)
        candidates = {
            title: self.columns[title]
            for title, field in self.fields.items()
            if field.type in ("number", "category") and not find_title(title, self._options.known_columns)
            if field.role == "feature" or has_repeats(self.columns[title])
        }
        labels = self.columns[label].text
        if group := guess_group(candidates, labels):
            return group
        self._warn_of_groups(candidates, labels)
        return ""

    def _warn_of_groups(self, candidates: Columns, labels: Sequence[str]) -> None:
        """Name the columns that suggest groups, but are too doubtful or incomplete to split by."""
        for title, column in self.columns.items():
            field = self.fields[title]
            if field.type not in ("number", "category"):
                continue
            if title in candidates and needs_group_warning(title, column, field, labels):
                self._diagnostics.add(
                    "columns that may identify a patient or object; if they do, the accuracy is too high "
                    "without --group COLUMN",
                    title,
                )
            elif names_only_first_rows(title, column, labels):
                self._diagnostics.add(
                    "columns that may name a patient or object only in its first row; if they do, the accuracy is "
                    "too high until you fill in the other rows",
                    title,
                )
            elif (field.role, field.type) == ("ignore", "category") and has_group_prefixes(column, labels):
                self._diagnostics.add(
                    "columns whose codes may begin with a patient or object; if they do, the accuracy is too high "
                    "until you give that part a column, and name it with --group COLUMN",
                    title,
                )


def _protected_units(table: Table, name: str, options: ReadOptions) -> _Units:
    """Return the rows, or the user's groups. A group's representative depends on its own rows alone."""
    rows = np.arange(len(table.columns[0]))
    if not options.has_explicit_group:
        return _Units(rows, rows, lambda row: f"{name}: row {row + 1}")
    columns = table.by_title()
    title = resolve_group_option(options.group, list(columns), "", name)
    groups = group_ids(as_text(columns[title]))
    rows_by_group: dict[str, list[int]] = {}
    for row, group in enumerate(groups):
        rows_by_group.setdefault(group, []).append(row)
    rows_by_group.pop("", None)
    if not rows_by_group:
        raise DataError("--group: that column is empty; expected an identifier in each row")
    # Not the first row, which would miss a column that only later visits fill.
    representatives = sorted(
        members[int.from_bytes(hashlib.sha256(ascii(group).encode()).digest()[:4]) % len(members)]
        for group, members in rows_by_group.items()
    )
    unit_by_group = {groups[row]: unit for unit, row in enumerate(representatives)}
    by_row = np.array([unit_by_group.get(group, -1) for group in groups])
    return _Units(np.array(representatives), by_row, lambda unit: f"{name}: {title} {groups[representatives[unit]]}")


def _refuse_unstable_guesses(table: Table, units: _Units, name: str, label: str, options: ReadOptions) -> None:
    """Raise UnstableGuessError if removing a single row or group changes the inferred schema."""

    def guess(kept: NDArray[np.intp]) -> dict[str, object]:
        guesser = _Guesser(table.with_rows(units.representatives[kept]), name, label, options, DataDiagnostics())
        guesses: dict[str, object] = {}
        with suppress(DataError):  # reported for the whole table later
            label_title = guesser.schema().column_with("label")
            if not options.known_classes and (label_cells := table.by_title().get(label_title)) is not None:
                rows = np.flatnonzero(np.isin(units.by_row, kept) | (units.by_row < 0))
                labels = unify_label_spellings(TableColumn(label_cells).with_rows(rows).text, name, DataDiagnostics())
                counts = Counter(text for text, _ in set(zip(labels, units.by_row[rows].tolist(), strict=True)))
                # Rare classes are skipped here, because spec/private_data.py refuses them with its own error message.
                common = {text for text, count in counts.items() if count >= EVIDENCE_ROWS}
                # For a subset, list all spellings, so that a class still counts if it drops below EVIDENCE_ROWS.
                spellings = common if len(kept) == len(units.representatives) else counts
                guesses |= {f"the spelling of the class {text}": True for text in sorted(spellings)}
        for title, field in guesser.fields.items():
            guesses[f"how the column {title} is read"] = field if field.role == "feature" else field.role
        return guesses

    refuse_unstable(guess, len(units.representatives), units.describe)


def _describe_fields(fields: Mapping[str, Field]) -> str:
    titles_by_description: dict[str, list[str]] = {}
    for title, field in fields.items():
        settings = msgspec.to_builtins(field) if field.role == "feature" else {"type": field.role}
        words = [settings.pop("type")]
        words += [f"{key} {msgspec.json.encode(value).decode()}" for key, value in settings.items()]
        titles_by_description.setdefault(", ".join(words), []).append(title)
    return "the columns " + "; ".join(f"{', '.join(titles)} ({how})" for how, titles in titles_by_description.items())
