"""A fast CSV parser: converts numeric cells to float64, and locates all other cells in the file.

Python's csv module and float() take ten times as long, and ten times the file's size in memory.
"""

from __future__ import annotations

import numpy as np

from gossip.kernels.compiling import kernel

# Bit flags that describe the contents of a column.
HAS_NUMBERS, HAS_TEXT = 1, 2
HAS_COMMA, HAS_UNCLEAR_COMMA = 4, 8  # 1,5 has a decimal comma, but 1,234 may also mean 1234

_QUOTE, _NEWLINE, _RETURN, _SPACE, _TAB = (np.uint8(ord(letter)) for letter in '"\n\r \t')
_POINT, _COMMA, _PLUS, _MINUS, _E = (np.uint8(ord(letter)) for letter in ".,+-e")
_ZERO, _NINE, _CAPITAL = np.uint8(ord("0")), np.uint8(ord("9")), np.uint8(32)
_POWERS = 10.0 ** np.arange(23)  # the powers of ten that float64 represents exactly
_DIGITS = 10**17  # appending a digit to a larger mantissa could overflow int64


@kernel
def _end_of(letters, at, separator):
    """Return the end of the cell at `pos` (a separator, a newline or the file's end), or -1 for invalid quoting."""
    size = letters.size
    if at < size and letters[at] == _QUOTE:
        at += 1
        while at < size and (letters[at] != _QUOTE or (at + 1 < size and letters[at + 1] == _QUOTE)):
            at += 1 if letters[at] != _QUOTE else 2
        at += 1
        if at < size and letters[at] == _RETURN:
            at += 1
        if at > size or (at < size and letters[at] != separator and letters[at] != _NEWLINE):
            return -1
        return at
    while at < size and letters[at] != separator and letters[at] != _NEWLINE:
        at += 1
    return at


@kernel
def _trimmed(letters, begin, end):
    """Return the bounds of a cell without its quotes and surrounding whitespace."""
    while begin < end and (letters[end - 1] == _SPACE or letters[end - 1] == _RETURN or letters[end - 1] == _TAB):
        end -= 1
    if end - begin > 1 and letters[begin] == _QUOTE:
        begin, end = begin + 1, end - 1
    while begin < end and (letters[begin] == _SPACE or letters[begin] == _TAB):
        begin += 1
    while begin < end and (letters[end - 1] == _SPACE or letters[end - 1] == _TAB):
        end -= 1
    return begin, end


@kernel
def _number(letters, at, end, mark):
    """Parse the number at the start of text[pos:end].

    Returns (value, column flags, position after the number). The flags are 0 if there is no number.
    """
    is_negative = at < end and letters[at] == _MINUS
    if is_negative or (at < end and letters[at] == _PLUS):
        at += 1
    begin, mantissa, exponent, digits = at, 0, 0, 0
    while at < end and _ZERO <= letters[at] <= _NINE:
        if mantissa < _DIGITS:
            mantissa = mantissa * 10 + np.int64(letters[at] - _ZERO)
        else:
            exponent += 1
        at += 1
    digits, known = at - begin, HAS_NUMBERS
    if at < end and letters[at] == mark:
        at += 1
        first = at
        while at < end and _ZERO <= letters[at] <= _NINE:
            if mantissa < _DIGITS:
                mantissa = mantissa * 10 + np.int64(letters[at] - _ZERO)
                exponent -= 1
            at += 1
        if mark == _COMMA:
            is_unclear = at - first == 3 and 0 < digits < 4 and letters[begin] != _ZERO
            known |= HAS_UNCLEAR_COMMA if is_unclear else HAS_COMMA
        digits += at - first
    if digits and at < end and letters[at] | _CAPITAL == _E:
        at += 1
        is_small = at < end and letters[at] == _MINUS
        if at < end and (is_small or letters[at] == _PLUS):
            at += 1
        power, first = 0, at
        while at < end and _ZERO <= letters[at] <= _NINE:
            power = min(power * 10 + np.int64(letters[at] - _ZERO), 9999)
            at += 1
        if at == first:
            return np.nan, 0, at
        exponent += -power if is_small else power
    if not digits:
        return np.nan, 0, at
    value = float(mantissa)
    if 0 < exponent <= 22:
        value *= _POWERS[exponent]
    elif -22 <= exponent < 0:
        value /= _POWERS[-exponent]
    elif exponent and mantissa:
        value *= 10.0**exponent
    if np.isinf(value):
        value = np.nan
    return -value if is_negative else value, known, at


@kernel
def read_numbers(letters, separator, mark, missing, numbers, columns):
    """Parse the numeric cells of a CSV file, and classify its columns.

    Args:
        text: The file's bytes, uint8.
        separator: The byte between cells.
        decimal_mark: The byte of a point or a comma.
        missing_codes: int64, the `word_code` of each word that denotes a missing value.
        numbers: Output, float64[columns, >= rows]. Non-numeric cells become NaN.
        columns: Output, uint8[columns]. The HAS_* flags of each column are set here.

    Returns:
        The number of non-blank rows, or -1 if a row has the wrong number of cells or invalid quoting.
    """
    at, row, size = 0, 0, letters.size
    while at < size:
        is_blank = True
        for column in range(columns.size):
            value, known, end = _number(letters, at, size, mark)
            if known and end < size and letters[end] == (separator if column + 1 < columns.size else _NEWLINE):
                numbers[column, row] = value  # fast path for a plain number
                columns[column] |= known
                at, is_blank = end + 1, False
                continue
            end = _end_of(letters, at, separator)
            if end < 0 or (column + 1 < columns.size) != (end < size and letters[end] == separator):
                # An empty line has no separators either, but is skipped rather than refused.
                if column or end < 0 or _trimmed(letters, at, end)[0] < _trimmed(letters, at, end)[1]:
                    return -1
                at = end + 1
                break
            begin, last = _trimmed(letters, at, end)
            value, known = np.nan, 0
            if begin < last:
                is_blank = False
                value, known, stop = _number(letters, begin, last, mark)
                if not known or stop < last:
                    value = np.nan
                    code = word_code(letters, begin, last)
                    known = HAS_TEXT
                    for word in missing:
                        if word == code:
                            known = 0
            numbers[column, row] = value
            columns[column] |= known
            at = end + 1
        if not is_blank:
            row += 1
    return row


@kernel
def word_code(letters, begin, end):
    """Encode a word of up to 7 bytes as one integer, ignoring case. Return -1 for a longer word."""
    if end - begin > 7:
        return -1
    code = 0
    for place in range(begin, end):
        letter = letters[place]
        is_capital = ord("A") <= letter <= ord("Z")
        code = code * 256 + np.int64(letter | _CAPITAL if is_capital else letter)
    return code


@kernel
def find_cells(letters, separator, is_wanted, places):
    """Locate the cells of some columns in a file that `read_numbers` has accepted.

    Args:
        text: The file's bytes, uint8.
        separator: The byte between cells.
        is_wanted: bool[columns], the columns to locate.
        spans: Output, int64[rows, wanted columns, 2]: the start and end of each cell, quotes included.
    """
    at, row, size = 0, 0, letters.size
    while at < size and row < places.shape[0]:
        is_blank, wanted = True, 0
        for column in range(is_wanted.size):
            end = _end_of(letters, at, separator)
            begin, last = _trimmed(letters, at, end)
            is_blank &= begin == last
            if is_wanted[column]:
                places[row, wanted, 0] = at
                places[row, wanted, 1] = end
                wanted += 1
            at = end + 1
            if end >= size or letters[end] == _NEWLINE:
                break
        if not is_blank:
            row += 1
