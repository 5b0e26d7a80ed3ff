"""Matches a user's labels to existing class names: Cat, cats and "cat " are one class, but CD4+ and CD4- are two.

Each member names its own folders and labels, so these names must be matched to the swarm's classes. Names that differ
in case, spaces or accents match. Names that differ in a symbol, a number or a negation are different classes. The user
is asked about any other similar names. A class is suggested only if the difference looks like a typo, because opposites
often share most of their letters.
"""

import re
import unicodedata
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from difflib import SequenceMatcher
from functools import lru_cache
from itertools import groupby

from gossip.errors import DataError
from gossip.util.name_lists import join_first_names
from gossip.util.text import normalised

SIMILARITY_MIN = 0.8  # minimum difflib ratio for names to count as similar, such as cow and crow
WORD_LENGTH_MIN = 3  # shorter words are not checked for plurals or typos: "type A" is not "type AS"
# With at most this many numeric classes, the numbers are treated as arbitrary codes, such as 0 for healthy. With more
# classes, they are assumed to mean the same to everyone, as digits, grades and years do.
CODE_CLASSES_MAX = 3
COMPARED_CLASSES_MAX = 1_000  # above this, plurals and accents are not matched between train and test labels
NAME_CACHE_SIZE = 1 << 17  # twice the maximum number of classes

# Combining accents of Latin, Greek and Cyrillic. Other scripts' marks are significant, as is the stroke of "not equal".
ACCENTS = re.compile("[\u0300-\u0337\u0339-\u036f]")
EQUIVALENT_SYMBOLS = str.maketrans(
    dict.fromkeys("\u2010\u2011\u2012\u2013\u2014\u2212", "-")
    | dict.fromkeys("\u00ad\u200b\u200e\u200f\u2060\ufe0f\ufeff", "")
    | {"≤": "<=", "≥": ">=", "\u2019": "'", "\u2018": "'", "\u2032": "'", "_": " "}
)
PUNCTUATION = re.compile(r"""[\s.,;:"“”„«»()\[\]{}/\\、。・]""")  # ignored, except next to numbers
SUPERSCRIPT_START = re.compile(r"(?<=\d)(?=[⁰¹²³⁴-⁹])")
INTERVAL = re.compile(r"[][(]\s*[-+]?(\d|inf).*[][)]")  # (0, 10] and [0, 10) are different
NUMBER = re.compile(r"[-+]?\d+(\.\d*)?")
ROMAN = re.compile(r"[ivx]+[abc]?")
# Negating prefixes and suffixes, normalised as by `_simplified`. A name with an unlisted negation is never matched
# without asking the user.
NEGATING_PREFIXES = (
    "a", "ab", "an", "anti", "de", "dis", "dys", "il", "im", "in", "ir", "mal", "mis", "no", "non", "not", "un",
    "without", "kein", "keine", "nicht", "ohne", "des", "pas", "sans", "sin", "nao", "sem", "senza", "on", "niet",
    "geen", "o", "u", "ikke", "inte", "ei", "epa", "ne", "nie", "bez", "tidak", "не", "без", "α", "μη",
    "不", "非", "无", "無", "未", "没有", "비", "불", "غير", "לא", "अ",
)  # fmt: skip
NEGATING_SUFFIXES = (
    "less",
    "free",
    "neg",
    "negative",
    "los",
    "frei",
    "loos",
    "siz",
    "suz",
    "degil",
    "なし",
    "ない",
    "아님",
)


@dataclass(frozen=True, slots=True)
class LabelMatches:
    """The result of matching local labels to the swarm's classes.

    Attributes:
        names: The swarm's class for each resolved label, or "" if the swarm has no such class.
        unsure: The labels that the user must confirm, each with a suggested class or "".
    """

    names: Mapping[str, str]
    unsure: Mapping[str, str]


def match_labels(labels: Collection[str], classes: Sequence[str], answers: Mapping[str, str]) -> LabelMatches:
    """Match local labels to the swarm's classes.

    Numeric codes such as 0 and 1 always need confirmation, because other members may use them the other way round. Two
    labels that match one class, such as glass and glasses, also need it, unless they differ only in case or spaces.

    Args:
        labels: The labels in the local data.
        classes: The swarm's class names.
        answers: The classes that the user has already chosen, by label.

    Raises:
        DataError: If an answer names an unknown label or class.
    """
    confirmed = {}  # local label -> the class that the user has chosen
    for label, name in answers.items():
        local_label = _require_class(label, labels, "your data have")
        confirmed[local_label] = _require_class(name, classes, f"{label!r} can be one of") if name else ""
    classes_are_numeric_codes = len(classes) <= CODE_CLASSES_MAX and all(name.strip().isdecimal() for name in classes)
    matches = {label: same_class(label, classes) for label in labels if label not in confirmed}
    spellings: dict[str, set[str]] = {}  # swarm's class -> the spellings of the local labels that match it
    for label, name in matches.items():
        if name:
            spellings.setdefault(name, set()).add(_normalise_case_and_spaces(label))
    names = dict(confirmed)
    unsure = {}
    for label, name in matches.items():
        # A suggestion of None means that the user is not asked, and "" that the user is asked without a default.
        if not name:
            suggestion = _suggest_class(label, classes, taken=spellings)
        elif len(spellings[name]) > 1 and _normalise_case_and_spaces(label) != _normalise_case_and_spaces(name):
            suggestion = ""
        else:
            suggestion = name if classes_are_numeric_codes else None
        if suggestion is None:
            names[label] = name
        else:
            unsure[label] = suggestion
    return LabelMatches(names, unsure)


def same_class(label: str, classes: Sequence[str]) -> str:
    """Return the class that matches `label` up to spelling, or "" if there is no unique match."""
    if label in classes:
        return label
    plain_label = _simplified(label)
    candidates = [name for name in classes if _letters_and_digits(name) == _letters_and_digits(label)]
    if len(candidates) > 1:  # classes such as x1 and x+1 differ only in symbols, so the label's symbols must match too
        matches = [name for name in candidates if _normalise_case_and_spaces(name) == _normalise_case_and_spaces(label)]
        matches = matches or [
            name for name in candidates if _simplified(name) == plain_label and name.count("-") == label.count("-")
        ]
    else:
        matches = [name for name in candidates if _simplified(name) == plain_label] or [
            name for name in classes if _simplified(name) in _plurals(label) or plain_label in _plurals(name)
        ]
    return matches[0] if len(matches) == 1 else ""


def additional_classes(declared: Sequence[str], existing: Sequence[str]) -> list[str]:
    """Return the `declared` class names that match no `existing` class.

    A plural normally matches its singular. But if the user declares both "glass" and "glasses", they are two classes.
    """
    matches = {name: same_class(name, existing) for name in declared}
    exactly_matched_classes = {
        match
        for name, match in matches.items()
        if _normalise_case_and_spaces(name) == _normalise_case_and_spaces(match)
    }
    return [
        name
        for name, match in matches.items()
        if not match
        or (match in exactly_matched_classes and _normalise_case_and_spaces(name) != _normalise_case_and_spaces(match))
    ]


def canonical_spellings(labels_by_split: Iterable[Collection[str]]) -> dict[str, str]:
    """Map each label to the first spelling of its class, given the labels of each split, such as train and test.

    Within one split, labels are merged only if they differ in case or spaces, because "glass" and "glasses" may be
    different classes.
    """
    canonical: dict[str, str] = {}
    by_spelling: dict[str, str] = {}
    for labels in labels_by_split:
        classes_in_split = {by_spelling.get(_normalise_case_and_spaces(label)) for label in labels}
        unmatched_classes = (
            [*{*by_spelling.values()} - classes_in_split] if len(by_spelling) <= COMPARED_CLASSES_MAX else []
        )
        for label in labels:
            if (spelling := _normalise_case_and_spaces(label)) not in by_spelling:
                by_spelling[spelling] = (len(spelling) > 1 and same_class(label, unmatched_classes)) or label
            canonical[label] = by_spelling[spelling]
    return canonical


def _require_class(label: str, labels: Collection[str], error_prefix: str) -> str:
    match = same_class(label, [*labels])
    if not match:
        raise DataError(f"no class {label!r}: {error_prefix} {join_first_names([*labels], 10)}")
    return match


# -- Similar names ---------------------------------------------------------------------------------------------------


def _suggest_class(label: str, classes: Sequence[str], taken: Collection[str]) -> str | None:
    """Suggest a class for an unmatched label. Return "" if that is ambiguous, and None if no class is similar.

    `taken` holds the classes that other local labels already match.
    """
    matcher = SequenceMatcher(b=_letters_and_digits(label), autojunk=False)
    similar = []
    for name in classes:
        if _are_same_number(label, name):
            similar.append(name)
        elif (
            _numbers_and_symbols(name) == _numbers_and_symbols(label)
            and not _negates(label, name)
            and not _negates(name, label)
        ):
            matcher.set_seq1(_letters_and_digits(name))
            if (
                matcher.real_quick_ratio() >= SIMILARITY_MIN
                and matcher.quick_ratio() >= SIMILARITY_MIN
                and matcher.ratio() >= SIMILARITY_MIN
            ):
                if _differ_in_letter_or_roman_numeral(label, name):
                    continue
                similar.append(name)
    likely_matches = [name for name in similar if _are_same_number(label, name) or _is_mistyped(label, name)]
    if len(likely_matches) == 1 and likely_matches[0] not in taken:
        return likely_matches[0]
    return "" if likely_matches or any(name not in taken for name in similar) else None


def _are_same_number(label: str, name: str) -> bool:
    """Return whether both names spell the same number, such as 1, 01 and 1.0."""
    return bool(NUMBER.fullmatch(label) and NUMBER.fullmatch(name)) and float(label) == float(name)


def _negates(label: str, name: str) -> bool:
    """Return whether the label is the name with a negation: unhealthy, "cell, not infected", nicht reif, sugar-free."""
    longer = _letters_and_digits(label)
    shorter = _letters_and_digits(name)
    if len(longer) <= len(shorter):
        return False
    starts = [len("".join(_words(name)[:count])) for count in range(len(_words(name)) + 1)]
    insertions = [
        (longer[start : start + len(longer) - len(shorter)], start)
        for start in starts
        if longer.startswith(shorter[:start]) and longer.endswith(shorter[start:])
    ]
    return any(
        (word in NEGATING_PREFIXES and position < len(shorter)) or (word in NEGATING_SUFFIXES and position > 0)
        for word, position in insertions
    )


def _differing_words(label: str, name: str) -> tuple[str, str] | None:
    """Return the pair of differing words if the names differ in exactly one word, else None."""
    label_words = _words(label)
    name_words = _words(name)
    pairs = (
        [(a, b) for a, b in zip(label_words, name_words, strict=True) if a != b]
        if len(label_words) == len(name_words)
        else []
    )
    return pairs[0] if len(pairs) == 1 else None


def _differ_in_letter_or_roman_numeral(label: str, name: str) -> bool:
    """Return whether the names differ only in a single letter or Roman numeral, such as vitamin A and vitamin B."""
    pair = _differing_words(label, name)
    return pair is not None and all(word.isascii() and (len(word) == 1 or ROMAN.fullmatch(word)) for word in pair)


def _is_mistyped(label: str, name: str) -> bool:
    """Return whether one letter inside a word is missing, added, wrong, or swapped with the next.

    A missing last letter also counts as a typo. A changed first, second or last letter does not, because it often gives
    another real word, as in micro and macro.
    """
    pair = _differing_words(label, name)
    if pair is None or min(map(len, pair)) < WORD_LENGTH_MIN or not all(word.islower() for word in pair):
        return False  # in scripts without case, such as Chinese, one character may be a word
    short, long = sorted(pair, key=len)
    position = next((index for index, letter in enumerate(short) if letter != long[index]), len(short))
    if long[:-1] == short:
        return not long.endswith("nt")  # "cant" is the negation of "can", not a typo
    if not 0 < position < len(long) - 1:
        return False
    if len(short) < len(long):
        return short[position:] == long[position + 1 :]
    is_swapped = (
        short[position : position + 2] == long[position : position + 2][::-1]
        and short[position + 2 :] == long[position + 2 :]
    )
    return is_swapped or (position > 1 and short[position + 1 :] == long[position + 1 :])


# -- Forms of a name, from the most exact to the least ---------------------------------------------------------------


def _normalise_unicode(name: str) -> str:
    """Normalise Unicode variants of the same character."""
    return normalised("NFKC", SUPERSCRIPT_START.sub("^", name)).translate(EQUIVALENT_SYMBOLS).strip()


@lru_cache(NAME_CACHE_SIZE)
def _normalise_case_and_spaces(name: str) -> str:
    """Normalise case and spaces. Names made of one distinct letter, such as Aa and AA, keep their case."""
    text = re.sub(r"(?<!\d) | (?!\d)", "", " ".join(_normalise_unicode(name).split())).rstrip(".")
    return text.casefold() if len({*text.casefold()}) > 1 else text


def _without_accents(text: str) -> str:
    return normalised("NFC", ACCENTS.sub("", normalised("NFKD", text.casefold())))


def _is_alphanumeric(char: str) -> bool:
    """Return whether a character is a letter, a combining mark or a digit."""
    return unicodedata.category(char)[0] in "LMN"


@lru_cache(NAME_CACHE_SIZE)
def _simplified(name: str) -> str:
    """Return the name in lower case, without accents, spaces and insignificant punctuation."""
    text = _without_accents(_normalise_unicode(name))
    if not any(map(_is_alphanumeric, text)) or INTERVAL.fullmatch(text):
        return "".join(text.split())
    text = text[1:-1] if text[0] == text[-1] == "'" else text
    runs = ["", *("".join(run) for _, run in groupby(text, _is_alphanumeric)), ""]
    return "".join(
        run if _is_alphanumeric(run[0]) else _significant_marks(before[-1:], run, after[:1])
        for before, run, after in zip(runs, runs[1:], runs[2:], strict=False)
    )


def _significant_marks(before: str, marks: str, after: str) -> str:
    """Return the significant part of the punctuation `marks`, given the adjacent characters ("" at either end)."""
    if before.isdecimal() and after.isdecimal():
        return "".join(marks.split()) or " "
    if before and after and marks in ("-", " - ", "'"):  # red-panda, COVID-19
        return ""
    is_decimal_point = after.isdecimal() and marks.endswith(".") and (not before or len(marks) > 1)
    return PUNCTUATION.sub("", marks) + ("." if is_decimal_point else "")


@lru_cache(NAME_CACHE_SIZE)
def _numbers_and_symbols(name: str) -> tuple[str, ...]:
    """Return a name's numbers and symbols. Separators between numbers are dropped, so 18-25 equals 18_25."""
    text = re.sub(r"(?<=\d)[-.,/: ](?=\d)", " ", _simplified(name))
    return tuple(sign for sign in re.findall(r"\d+|\S", text) if sign.isdecimal() or not _is_alphanumeric(sign))


@lru_cache(NAME_CACHE_SIZE)
def _words(name: str) -> tuple[str, ...]:
    """Return the words and numbers in lower case, without accents: type, a, 1 for typeA1."""
    text = re.sub(r"(?<=[a-z])(?=[A-Z])|(?<=\d)(?=\D)|(?<=\D)(?=\d)", " ", _normalise_unicode(name))
    return tuple("".join(run) for is_word, run in groupby(_without_accents(text), _is_alphanumeric) if is_word)


@lru_cache(NAME_CACHE_SIZE)
def _letters_and_digits(name: str) -> str:
    return "".join(_words(name))


@lru_cache(NAME_CACHE_SIZE)
def _plurals(name: str) -> tuple[str, ...]:
    """Return the possible English plurals of a name, normalised as by `_simplified`."""
    plain = _simplified(name)
    last = "".join(_words(name)[-1:])
    if len(last) < WORD_LENGTH_MIN or not last.isalpha() or not plain.endswith(last):
        return ()
    return f"{plain}s", f"{plain}es", *([f"{plain[:-1]}ies"] if plain.endswith("y") else [])
