"""Converts a labelled table to float32 features. Rows are shaped like images, so image models can train on them.

A table of pixel values, such as MNIST or CIFAR in a CSV file, is converted to real images instead.

A column's title is its name in the header. A `Source` is an opened data set: one `Item` (name, label, split) per
sample, and a reader for the samples.
"""

import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import repeat

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from gossip.data.sources import losses
from gossip.data.sources.arrays import as_pixels
from gossip.data.sources.column import TableColumn, select_rows, with_decimal_mark
from gossip.data.sources.features import Feature, category_features, date_features, numeric_features
from gossip.data.sources.groups import group_ids, resolve_group_splits
from gossip.data.sources.labels import UNLABELLED, declared_labels, unify_label_spellings
from gossip.data.sources.numerals import MISSING
from gossip.data.sources.other_tasks import TEXT, check_class_count, check_labels, other_task_error
from gossip.data.sources.scaling import fit_and_scale, is_square_image_size
from gossip.data.sources.schema import CORRECT_SCHEMA_ADVICE, INFER, Field, ReadOptions, Schema
from gossip.data.sources.schema_inference import (
    apply_label_and_group_options,
    infer_schema,
    is_free_text,
    unusable_type,
)
from gossip.data.sources.source import DataDiagnostics, Item, Pixels, Source, TimeOrder, natural_sorted
from gossip.data.sources.split_flags import held_out_by_cell
from gossip.data.sources.table import Table, columns_in_schema, find_title, is_listed
from gossip.data.sources.time_order import find_time_order, without_time_order
from gossip.errors import DataError
from gossip.util.column_format import ColumnFormat
from gossip.util.name_lists import join_first_names

Mask = NDArray[np.bool_]
SUMMARY_TITLE = re.compile(r"((grand )?totals?|totale|sum|summe|suma|gesamt|average|mean|median|mittelwert):?", re.I)


def table_source(
    table: Table, name: str, diagnostics: DataDiagnostics, label: str = "", options: ReadOptions = INFER
) -> Source:
    """Read a table by the user's schema, or by an inferred one.

    Args:
        table: The columns.
        name: The table's name in messages.
        diagnostics: Receives what is left out or guessed.
        label: The label column, or "" to find it.
        options: The user's column settings (--schema), and the column of patient or object IDs (--group).

    Raises:
        DataError: If the table does not fit the schema, or has no usable label, feature or row.
    """
    if not table.columns or not len(table.columns[0]):
        advice = "; check the format, encoding and delimiter in the schema's [dialect]" if options.schema else ""
        raise DataError(f"{name}: a table without rows{advice}")
    if options.schema is None:
        schema, columns = infer_schema(table, name, label, options, diagnostics)
        return _TableReader(columns, schema, name, options, diagnostics).source()
    if not options.schema.columns:
        raise DataError(f"{name}: a table, but the schema has no [columns]; run gossip data look to write a schema")
    schema = apply_label_and_group_options(options.schema, name, label, options.group)
    columns = {title: TableColumn(cells) for title, cells in columns_in_schema(table, schema, name).items()}
    unlisted = [title for title in table.by_title() if not is_listed(title, columns)]
    if options.is_private:
        _refuse_misspelt_columns(schema, table, columns, unlisted, name)
    # Report the unlisted columns as affecting 100 % of the rows, because warnings that affect many rows are shown
    # before any privacy budget is spent.
    diagnostics.add_row_warning(f"columns of {name} that the schema does not list, left out", unlisted, len(unlisted))
    # Keep the unlisted columns as ignored columns. Privacy accounting uses them to recognise a table that has been used
    # before.
    columns |= {title: TableColumn(cells) for title, cells in table.by_title().items() if title in unlisted}
    schema = replace(schema, columns=schema.columns | dict.fromkeys(unlisted, Field(role="ignore")))
    return _TableReader(columns, schema, name, options, diagnostics).source()


def _refuse_misspelt_columns(
    schema: Schema, table: Table, matched: Collection[str], unlisted: Sequence[str], name: str
) -> None:
    """Raise DataError if the header suggests a typo in the schema's column names. No row is examined.

    `matched` holds the schema's names that the table has, and `unlisted` the table's names that the schema lacks.
    """
    absent = [title for title in schema.columns if title not in matched]
    if absent and unlisted:
        raise DataError(
            f"{name}: the schema names {join_first_names(absent, 5)}, but the table has "
            f"{join_first_names(unlisted, 5)} instead; {CORRECT_SCHEMA_ADVICE}"
        )
    headers = table.by_title()
    title_by_header: dict[str, str] = {}
    for title in matched:
        header = find_title(title, headers) or title
        if header in title_by_header:
            raise DataError(
                f"{name}: the schema lists one column twice, as {title_by_header[header]} and {title}; "
                f"{CORRECT_SCHEMA_ADVICE}"
            )
        title_by_header[header] = title


class _TableReader:
    """Applies a schema. Whether a row is used, and its values, class, group and split, depend on that row alone."""

    def __init__(
        self,
        columns: Mapping[str, TableColumn],
        schema: Schema,
        name: str,
        options: ReadOptions,
        diagnostics: DataDiagnostics,
    ) -> None:
        self._columns = dict(columns)
        self._schema = schema
        self._name = name
        self._options = options
        self._diagnostics = diagnostics
        self._label = schema.column_with("label")
        self._fields = {title: field for title, field in schema.columns.items() if field.role == "feature"}
        self._row_count = len(columns[self._label].cells)

    def source(self) -> Source:
        if not self._fields:
            raise self._no_features_error()
        rows, items = self._items()
        if not self._options.schema:
            self._schema = replace(self._schema, classes=natural_sorted({item.label for item in items}))
            if (pixels := self._pixels(rows)) is not None:
                self._check_labels(items, None)
                return Source(items, Pixels(as_pixels(pixels, self._name)), self._diagnostics)
        with np.errstate(over="ignore", invalid="ignore"):  # high - low overflows for numbers near 1e308
            time_order = self._time_order(rows, items)
            features, images = fit_and_scale(self._features(rows))
        if not features:
            raise self._no_features_error()
        if not self._options.schema:
            self._check_labels(items, images.reshape(len(items), -1))
        inputs = {
            title: column.cells
            for title, column in self._columns.items()
            if self._schema.columns[title].role not in ("label", "split")
        }
        decimal_marks = {title: self._schema.columns[title].decimal for title in inputs}

        def cells() -> dict[str, Sequence[str]]:
            return {
                title: with_decimal_mark(select_rows(column, rows), decimal_marks[title])
                for title, column in inputs.items()
            }

        source = Source(
            items,
            Pixels(images),
            self._diagnostics,
            features,
            self._label,
            cells,
            "float32",
            schema=self._schema,
            formats=self._formats(),
            time_order=time_order,
        )
        return without_time_order(source) if self._options.is_private else source

    def _time_order(self, rows: NDArray[np.intp], items: Sequence[Item]) -> TimeOrder | None:
        """Find the rows' order in time, unless the table says which are held out."""
        if len({bool(item.is_held_out) for item in items}) > 1:
            return None
        return find_time_order(self._columns, self._schema.columns, rows, [item.label for item in items])

    def _check_labels(self, items: Sequence[Item], features: NDArray[np.float32] | None) -> None:
        labels = [item.label for item in items]
        if not (self._options.known_columns or self._options.known_classes):
            check_labels(labels, self._name, self._diagnostics, title=self._label, features=features)
        check_class_count(labels, self._label, self._name)

    def _items(self) -> tuple[NDArray[np.intp], list[Item]]:
        """Return the indices of the usable rows, and an item for each."""
        is_used = np.ones(self._row_count, bool)

        def leave_out(is_bad: Mask, reason: str, cells: Sequence[str] = ()) -> None:
            names = [cells[row] if cells else f"row {row + 1}" for row in np.flatnonzero(is_bad & is_used).tolist()]
            self._diagnostics.add_row_warning(f"rows of {self._name} {reason}, left out", names, self._row_count)
            is_used[is_bad] = False

        cells = self._text_cells(self._label)
        leave_out(~self._rows_with_features(), "without numbers")
        if not (self._options.schema or self._options.is_private):
            leave_out(self._summary_rows(), "that hold totals or averages")
        unlabelled = {cell for cell in set(cells) if cell.strip().casefold() in UNLABELLED} - set(self._schema.classes)
        leave_out(_is_among(cells, unlabelled), "without a label")
        if self._options.schema:
            labels = declared_labels(cells, self._schema.classes)
            leave_out(_is_among(labels, {""}), "whose class the schema does not list", cells)
        else:
            labels = unify_label_spellings(cells, self._name, self._diagnostics)
        held_out_flags: Iterator[bool | None] = repeat(None)
        if split := self._schema.column_with("split"):
            split_names, meanings = self._text_cells(split), held_out_by_cell(split)
            unknown = {cell for cell in set(split_names) if cell.casefold() not in meanings.keys() | MISSING}
            leave_out(_is_among(split_names, unknown), f"whose {split} is neither train nor test", split_names)
            held_out_flags = (meanings.get(cell.casefold()) for cell in split_names)
        group = self._schema.column_with("group")
        groups = group_ids(self._text_cells(group)) if group else repeat("")
        items = [
            Item(f"{self._name} row {row}", label, is_held_out, group_id)
            for row, (used, label, is_held_out, group_id) in enumerate(
                zip(is_used.tolist(), labels, held_out_flags, groups, strict=False), 1
            )
            if used
        ]
        if not items:
            raise DataError("; ".join([f"{self._name}: no row can be used", *self._diagnostics.lines()]))
        return np.flatnonzero(is_used), resolve_group_splits(items, group, self._options, self._diagnostics)

    def _text_cells(self, title: str) -> Sequence[str]:
        return self._columns[title].words(self._schema.columns[title])

    def _summary_rows(self) -> Mask:
        """Mark the last rows if they begin with a word such as "Total" that occurs nowhere else in that column."""
        is_summary = np.zeros(self._row_count, bool)
        cells = next(iter(self._columns.values())).cells
        if isinstance(cells, np.ndarray):
            return is_summary
        for row in reversed(range(self._row_count)):
            if not SUMMARY_TITLE.fullmatch(cells[row]) or cells.index(cells[row]) < row:
                break
            is_summary[row] = True
        return is_summary

    def _rows_with_features(self) -> Mask:
        """Mark the rows that have a readable feature. This excludes a row of units, or a remark below the table."""
        has_values = np.zeros(self._row_count, bool)
        numeric = [title for title, field in self._fields.items() if field.type == "number"]
        for title in numeric:
            has_values |= np.isfinite(self._columns[title].numbers(replace(self._fields[title], missing=())))
        repeated_headers = [
            row for row in np.flatnonzero(~has_values).tolist() if self._is_repeated_header(row, numeric)
        ]
        for title, field in self._fields.items():
            if has_values.all():
                break
            column = self._columns[title]
            if field.type == "date":
                dates = column.dates(field)
                has_values |= np.isfinite(dates.days) | np.isfinite(dates.hours)
            elif field.type == "category":
                has_values |= _is_among(column.text, set(column.counts))
        has_values[repeated_headers] = False
        return has_values

    def _is_repeated_header(self, row: int, numeric: Sequence[str]) -> bool:
        """Return whether a row repeats the header, as in concatenated files: it has text in all numeric columns."""
        if self._options.schema:  # a repeated header is dropped anyway, since its label is not a declared class
            return False
        for title in numeric:
            cell = self._columns[title].cells[row]
            if not isinstance(cell, str) or cell.casefold() in MISSING or cell in self._fields[title].missing:
                return False
        return len(numeric) > 1 or (bool(numeric) and self._columns[self._label].text[row] == self._label)

    def _features(self, rows: NDArray[np.intp]) -> Iterator[Feature]:
        for title, field in self._fields.items():
            column = self._columns[title].with_rows(rows)
            if field.type == "number":
                features = numeric_features(title, column.numbers(field), has_missing_codes=bool(field.missing))
                losses.report_numbers(title, column, field, self._diagnostics)
                losses.report_outliers(title, features, self._diagnostics)
            elif field.type == "date":
                dates = column.dates(field)
                features = date_features(title, dates)
                losses.report_dates(title, column.words(field), dates, self._name, self._diagnostics)
                if not dates.is_order_certain and not self._options.schema:
                    self._diagnostics.add_feature_warning(losses.ambiguous_dates_heading(self._name, dates), title)
            else:
                features = category_features(title, column.words(field))
                losses.report_categories(title, column.words(field), [name for name, _ in features], self._diagnostics)
            if not features:
                is_date = field.type == "date"
                reason = "with the same date in all rows" if is_date else "whose text is constant or rarely repeats"
                reason = unusable_type(column) or reason
                self._diagnostics.add_feature_warning(f"columns of {self._name} {reason}, left out", title)
            self._columns[title].clear_cache()
            yield from features

    def _formats(self) -> tuple[ColumnFormat, ...]:
        """Return the formats of columns that are not plain numbers. Only a decimal mark from a schema is stored."""
        formats = [
            (field if self._options.schema else replace(field, decimal=".")).column_format(title)
            for title, field in self._fields.items()
            if field.type == "number" or field.missing
        ]
        return tuple(column_format for column_format in formats if column_format != ColumnFormat(column_format.column))

    def _pixels(self, rows: NDArray[np.intp]) -> NDArray[np.uint8] | None:
        """Return uint8[n, columns] if the features are integers up to 255 that fill a square image."""
        if not is_square_image_size(len(self._fields)) or any(
            field.type != "number" for field in self._fields.values()
        ):
            return None
        pixels = []
        for title, field in self._fields.items():
            values = self._columns[title].numbers(replace(field, missing=()))[rows]
            if not (values == np.rint(values)).all() or values.min() < 0 or values.max() > 255:
                return None
            pixels.append(values.astype(np.uint8))
        # If no value exceeds 16, the columns are treated as ordinary features, not as 8-bit pixels.
        return np.stack(pixels, axis=1) if max(column.max() for column in pixels) > 16 else None

    def _no_features_error(self) -> DataError:
        others = [title for title in self._columns if title != self._label]
        if texts := [title for title in others if is_free_text(self._columns[title])]:
            problem = f"{join_first_names(texts, 3)} holds free text, and no other column can be learnt from"
            return other_task_error(f"{self._name}: {problem}", TEXT)
        unusable = f"; constant, ignored or different in each row: {join_first_names(others, 10)}" if others else ""
        reasons = {title: reason for title in others[:10] if (reason := unusable_type(self._columns[title]))}
        unusable += "".join(f"; columns {reason}: {title}" for title, reason in reasons.items())
        return DataError(f"{self._name}: no column to learn from apart from the label{unusable}")


def _is_among(cells: Sequence[str], values: set[str]) -> Mask:
    return np.fromiter(map(values.__contains__, cells), bool, len(cells))
