"""Defines the schema, which says how each sample of a data set is read, and loads and formats its TOML file.

Given a schema, no sample affects how another one is read. Without one, `schema_inference.py` guesses it.

The layout follows Frictionless Table Schema and Table Dialect (a dialect, and typed columns with a decimal mark and
missing values). Their JSON format is not used, because it has no roles, units or comments, and does not cover photos.

The samples of a group must stay in the same split. The option --epsilon turns on differential privacy.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from gossip.data.recipes import ClassName
from gossip.errors import SpecError, cause
from gossip.util.column_format import ColumnFormat, DecimalMark
from gossip.util.text import TEXT_BYTES_MAX, decode, normalised
from gossip.util.toml import parse_toml, toml_key, toml_value

NO_GROUP = "none"  # the value of --group that switches grouping off
CORRECT_SCHEMA_ADVICE = (
    "correct the schema first, because --epsilon spends the privacy budget (this attempt spent none)"
)
MIXED_ENCODING = "utf-8 or cp1252"  # decided line by line; Excel writes cp1252 in Western Europe and America

Role = Literal["feature", "label", "group", "split", "file", "ignore"]
DateOrder = Literal["day/month", "month/day"]
TableFormat = Literal["csv", "arff", "json", "jsonl", "spreadsheet", "parquet"]

_COLUMNS_HELP = """\
# role: "feature" (the default), "label", "group", "split", "file" or "ignore"
# type: "number", "category" or "date"
# numbers: decimal = ",", grouping = "indian", unit = "kg", marks = true (reads <5 and 90+ as 5 and 90)
# dates: order = "day/month" or "month/day"
# missing = ["-999"]: codes for missing values, besides empty cells, NA, ? and the like"""


class Field(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """How one column is read."""

    role: Role = "feature"
    type: Literal["number", "category", "date"] | None = None  # required for a feature
    decimal: DecimalMark = "."
    grouping: Literal["indian"] | None = None  # with "indian", 1,20,000 is read as well as 120,000
    # The unit of cells that name no unit. Cells in a related unit are converted to this unit.
    unit: Annotated[str, Meta(max_length=32)] = ""
    marks: bool = False  # whether <5, ~5 and 5* are read as 5
    order: DateOrder | None = None  # if None, an ambiguous date such as 03/04/2026 counts as missing
    missing: Annotated[tuple[str, ...], Meta(max_length=64)] = ()  # codes for missing values, such as "-999"

    def column_format(self, column: str) -> ColumnFormat:
        """Return the settings that a model needs to read this column in new rows."""
        return ColumnFormat(column, self.decimal, self.unit, self.marks, self.missing)


class Dialect(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """How a file is divided into rows and cells."""

    format: TableFormat = "csv"
    encoding: str = "utf-8"
    delimiter: Annotated[str, Meta(pattern=r"^[^\r\n\"']\Z")] = ","  # " " stands for any run of white space
    quote: Literal['"', "'"] = '"'
    header: bool = True  # with a header, columns are found by name, otherwise by position
    multiline: bool = False  # whether a quoted cell may contain line breaks
    sheet: str = ""


class PhotoLayout(msgspec.Struct, frozen=True, kw_only=True):
    """Specifies which part of a photo's path gives its class when there is no label table."""

    # "folder" is the outermost folder that is named after a class. The other values are those of --label.
    label: Annotated[str, Meta(pattern=r"^(filename|folder(:-?[1-9]\d?(\+-?[1-9]\d?)*)?)\Z")] = "folder"
    split: bool = False  # whether folders such as train and test choose the held-out photos


class Schema(msgspec.Struct, frozen=True, kw_only=True):
    """The classes of a data set, and either its table's dialect and columns or the layout of its photos."""

    classes: tuple[ClassName, ...] = ()
    dialect: Dialect = Dialect()
    columns: dict[str, Field] = {}
    photos: PhotoLayout | None = None

    def column_with(self, role: Role) -> str:
        """Return the name of the first column with this role, or "" if there is none."""
        return next((name for name, column in self.columns.items() if column.role == role), "")

    @property
    def has_split(self) -> bool:
        """Whether the data say which samples are held out."""
        return bool(self.column_with("split") or (self.photos and self.photos.split))

    @property
    def is_complete(self) -> bool:
        """Whether the schema suffices to read the data. It does not for a photo table with one-hot label columns."""
        return bool(self.column_with("label") if self.columns else self.photos)

    def to_toml(self) -> str:
        """Return the text of a file that `load_schema` reads."""
        lines = [f"classes = {toml_value(self.classes)}"]
        if self.photos:
            lines += ["", "[photos]", *_toml_lines(msgspec.to_builtins(self.photos))]
        if self.columns:
            explicit_keys = (
                ("format", "encoding", "delimiter", "header") if self.dialect.format == "csv" else ("format",)
            )
            dialect = {key: getattr(self.dialect, key) for key in explicit_keys} | msgspec.to_builtins(self.dialect)
            lines += ["", "[dialect]", *_toml_lines(dialect)]
            lines += ["", "[columns]", _COLUMNS_HELP, *_toml_lines(msgspec.to_builtins(self.columns))]
        return "\n".join(lines) + "\n"


@dataclass(frozen=True, kw_only=True)
class ReadOptions:
    """Options that control how data are read, other than --label."""

    schema_file: str = ""
    group: str = ""  # a column, NO_GROUP, or "" to detect one
    is_private: bool = False  # with --epsilon: refuse guesses that depend on a single sample
    known_classes: tuple[str, ...] = ()  # declared with --classes, or taken from an existing run or model
    known_columns: tuple[str, ...] = ()  # the columns that an existing run or model reads
    # Called with a description of each setting that is inferred from private data, and so is not protected by noise.
    on_guess: Callable[[str], object] = field(default=lambda line: None, compare=False)

    @classmethod
    def from_user(cls, schema: str | Path | None, group: str) -> ReadOptions:
        """Build the options from the values of --schema and --group."""
        return cls(schema_file=str(Path(schema).expanduser().resolve()) if schema else "", group=group)

    @cached_property
    def schema(self) -> Schema | None:
        """The user's schema, or None to infer one. Raises SpecError."""
        if not self.schema_file:
            return None
        schema = load_schema(Path(self.schema_file))
        if self.is_private and (mistake := next(_likely_mistakes(schema), "")):
            raise SpecError(f"--schema {self.schema_file}: {mistake}; {CORRECT_SCHEMA_ADVICE}")
        return schema

    @property
    def has_explicit_group(self) -> bool:
        """Whether the user has named a group column, with --group or in the schema."""
        if self.group:
            return self.group != NO_GROUP
        return bool(self.schema and self.schema.column_with("group"))

    def cache_key(self) -> bytes:
        """Return bytes that change with the user's schema and group."""
        return ascii((self.schema, self.group)).encode() if self.schema or self.group else b""


# The default options, with which everything is inferred from the data.
INFER = ReadOptions()


def load_schema(path: Path) -> Schema:
    """Read and check a schema file.

    Raises:
        SpecError: If the file cannot be read, or a key is wrong. The message names the key.
    """
    advice = "run gossip data look DATA to write a schema"
    try:
        if path.stat().st_size > TEXT_BYTES_MAX:
            raise ValueError(f"larger than {TEXT_BYTES_MAX:,} bytes")
        document = parse_toml(normalised("NFC", decode(path.read_bytes())))
    except OSError as error:
        raise SpecError(f"--schema {path}: cannot be read ({cause(error)}); {advice}") from error
    except ValueError as error:
        raise SpecError(f"--schema {path}: not valid TOML: {error}; {advice}") from error
    try:
        return _parse(document)
    except ValueError as error:
        raise SpecError(f"--schema {path}: {error}") from error


def _parse(document: dict[str, Any]) -> Schema:
    """Convert and check a TOML document. Raises ValueError."""
    if isinstance(columns := document.get("columns"), dict):
        document["columns"] = {name: _convert(keys, Field, f"columns.{name}") for name, keys in columns.items()}
    if "dialect" in document:
        document["dialect"] = _convert(document["dialect"], Dialect, "dialect")
    if "photos" in document:
        document["photos"] = _convert(document["photos"], PhotoLayout, "photos")
    schema = _convert(document, Schema, "")
    if not schema.classes or len(set(schema.classes)) < len(schema.classes):
        raise ValueError('classes: expected each class once, such as classes = ["ill", "well"]')
    if not schema.columns:
        return msgspec.structs.replace(schema, photos=schema.photos or PhotoLayout())
    _check_columns(schema)
    if schema.dialect.encoding != MIXED_ENCODING:
        try:
            b"text".decode(schema.dialect.encoding, "replace")
        except (LookupError, ValueError) as error:
            expected = "expected a name such as utf-8, utf-16 or cp1251"
            raise ValueError(f"dialect.encoding = {schema.dialect.encoding!r}: {expected}") from error
    return schema


def _check_columns(schema: Schema) -> None:
    for role in ("label", "group", "split", "file"):
        names = [name for name, column in schema.columns.items() if column.role == role]
        if len(names) > 1 or (role == "label" and not names):
            raise ValueError(f'expected one column with role = "{role}", found {", ".join(names) or "none"}')
    for name, column in schema.columns.items():
        if column.role != "feature":
            continue
        if column.type is None:
            raise ValueError(f'columns.{name}: a feature needs type = "number", "category" or "date"')
        if column.type != "number" and (column.unit or column.marks):
            raise ValueError(f'columns.{name}: unit and marks need type = "number", not "{column.type}"')


def _likely_mistakes(schema: Schema) -> Iterator[str]:
    """Describe the settings that are valid by themselves, but do not apply to the data that the schema describes."""
    for name, column in schema.columns.items():
        if column.role != "feature":
            continue
        if column.order and column.type != "date":
            yield f'columns.{name}: order needs type = "date", not "{column.type}"'
        if (column.decimal != "." or column.grouping) and column.type != "number":
            yield f'columns.{name}: decimal and grouping need type = "number", not "{column.type}"'
    if schema.columns and schema.photos and not schema.column_with("file"):
        yield '[photos] needs a column with role = "file"'
    if not schema.columns and schema.dialect != Dialect():
        yield "[dialect] needs [columns]"
    if schema.dialect.sheet and schema.dialect.format != "spreadsheet":
        yield 'dialect.sheet needs format = "spreadsheet"'


def _convert[Section: msgspec.Struct](keys: Any, section: type[Section], section_name: str) -> Section:
    """Convert one TOML table. Raises ValueError with the key and the accepted values."""
    if not isinstance(keys, dict):
        raise ValueError(f'{section_name} = {keys!r}: expected keys in braces, such as {{ type = "number" }}')
    types = {attribute.name: attribute.type for attribute in msgspec.structs.fields(section)}
    values = {}
    for key, value in keys.items():
        dotted_key = f"{section_name}.{key}".lstrip(".")
        if key not in types:
            raise ValueError(f"{dotted_key}: unknown key; expected one of {', '.join(types)}")
        if key in ("classes", "missing") and isinstance(value, list):  # people write numbers without quotes
            value = [str(entry) for entry in value]
        try:
            values[key] = msgspec.convert(value, types[key])
        except msgspec.ValidationError as error:
            raise ValueError(
                f"{dotted_key} = {value!r}: {_describe_accepted_values(key, types[key], error)}"
            ) from error
    return section(**values)


def _describe_accepted_values(key: str, annotation: Any, error: Exception) -> str:
    if key == "delimiter":
        return r'expected one character, such as ";" or "\t"'
    if key == "label":
        return 'expected "folder", a level such as "folder:2", or "filename"'
    description = msgspec.inspect.type_info(annotation)
    for option in getattr(description, "types", [description]):
        if isinstance(option, msgspec.inspect.LiteralType):
            return "expected one of " + ", ".join(map(toml_value, option.values))
    return str(error).replace("`", "").lower()


def _toml_lines(values: dict[str, Any]) -> list[str]:
    return [f"{toml_key(key)} = {toml_value(value)}" for key, value in values.items()]
