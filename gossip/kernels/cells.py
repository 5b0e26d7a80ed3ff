"""A fast CSV parser: converts numeric cells to float64, and locates all other cells in the file.

Python's csv module and float() take ten times as long, and ten times the file's size in memory.
"""

from __future__ import annotations

import numpy as np

from gossip.kernels.compiling import kernel

# Bit flags that describe the contents of a column.
HAS_NUMBERS = 1
HAS_TEXT = 2
HAS_COMMA = 4  # a number with a decimal comma, such as 1,5
HAS_UNCLEAR_COMMA = 8  # a number such as 1,234, whose comma may be a decimal mark or a thousands separator

_QUOTE, _NEWLINE, _RETURN, _SPACE, _TAB = (np.uint8(ord(char)) for char in '"\n\r \t')
_POINT, _COMMA, _PLUS, _MINUS, _E = (np.uint8(ord(char)) for char in ".,+-e")
_ZERO = np.uint8(ord("0"))
_NINE = np.uint8(ord("9"))
_CASE_BIT = np.uint8(32)  # setting this bit converts an ASCII letter to lower case
_POWERS_OF_TEN = 10.0 ** np.arange(23)  # the powers of ten that float64 represents exactly
_MANTISSA_MAX = 10**17  # appending a digit to a larger mantissa could overflow int64


@kernel
def _cell_end(text, pos, separator):
    """Return the end of the cell at `pos` (a separator, a newline or the file's end), or -1 for invalid quoting."""
    size = text.size
    if pos < size and text[pos] == _QUOTE:
        pos += 1
        while pos < size and (text[pos] != _QUOTE or (pos + 1 < size and text[pos + 1] == _QUOTE)):
            pos += 1 if text[pos] != _QUOTE else 2
        pos += 1
        if pos < size and text[pos] == _RETURN:
            pos += 1
        if pos > size or (pos < size and text[pos] != separator and text[pos] != _NEWLINE):
            return -1
        return pos
    while pos < size and text[pos] != separator and text[pos] != _NEWLINE:
        pos += 1
    return pos


@kernel
def _trim(text, begin, end):
    """Return the bounds of a cell without its quotes and surrounding whitespace."""
    while begin < end and (text[end - 1] == _SPACE or text[end - 1] == _RETURN or text[end - 1] == _TAB):
        end -= 1
    if end - begin > 1 and text[begin] == _QUOTE:
        begin, end = begin + 1, end - 1
    while begin < end and (text[begin] == _SPACE or text[begin] == _TAB):
        begin += 1
    while begin < end and (text[end - 1] == _SPACE or text[end - 1] == _TAB):
        end -= 1
    return begin, end


@kernel
def _parse_number(text, pos, end, decimal_mark):
    """Parse the number at the start of text[pos:end].

    Returns (value, column flags, position after the number). The flags are 0 if there is no number.
    """
    is_negative = pos < end and text[pos] == _MINUS
    if is_negative or (pos < end and text[pos] == _PLUS):
        pos += 1
    begin = pos
    mantissa = 0
    exponent = 0
    digits = 0
    while pos < end and _ZERO <= text[pos] <= _NINE:
        if mantissa < _MANTISSA_MAX:
            mantissa = mantissa * 10 + np.int64(text[pos] - _ZERO)
        else:
            exponent += 1
        pos += 1
    digits = pos - begin
    flags = HAS_NUMBERS
    if pos < end and text[pos] == decimal_mark:
        pos += 1
        first = pos
        while pos < end and _ZERO <= text[pos] <= _NINE:
            if mantissa < _MANTISSA_MAX:
                mantissa = mantissa * 10 + np.int64(text[pos] - _ZERO)
                exponent -= 1
            pos += 1
        if decimal_mark == _COMMA:
            is_comma_ambiguous = pos - first == 3 and 0 < digits < 4 and text[begin] != _ZERO
            flags |= HAS_UNCLEAR_COMMA if is_comma_ambiguous else HAS_COMMA
        digits += pos - first
    if digits and pos < end and text[pos] | _CASE_BIT == _E:
        pos += 1
        is_negative_power = pos < end and text[pos] == _MINUS
        if pos < end and (is_negative_power or text[pos] == _PLUS):
            pos += 1
        power = 0
        first = pos
        while pos < end and _ZERO <= text[pos] <= _NINE:
            power = min(power * 10 + np.int64(text[pos] - _ZERO), 9999)
            pos += 1
        if pos == first:
            return np.nan, 0, pos
        exponent += -power if is_negative_power else power
    if not digits:
        return np.nan, 0, pos
    value = float(mantissa)
    if 0 < exponent <= 22:  # 10^22 is the last entry of _POWERS_OF_TEN
        value *= _POWERS_OF_TEN[exponent]
    elif -22 <= exponent < 0:
        value /= _POWERS_OF_TEN[-exponent]
    elif exponent and mantissa:
        value *= 10.0**exponent
    if np.isinf(value):
        value = np.nan
    return -value if is_negative else value, flags, pos


@kernel
def read_numbers(text, separator, decimal_mark, missing_codes, numbers, columns):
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
    pos = 0
    row = 0
    size = text.size
    while pos < size:
        is_blank = True
        for column in range(columns.size):
            value, flags, end = _parse_number(text, pos, size, decimal_mark)
            if flags and end < size and text[end] == (separator if column + 1 < columns.size else _NEWLINE):
                numbers[column, row] = value  # fast path for a plain number
                columns[column] |= flags
                pos = end + 1
                is_blank = False
                continue
            end = _cell_end(text, pos, separator)
            if end < 0 or (column + 1 < columns.size) != (end < size and text[end] == separator):
                # The row is malformed, unless it is an empty line, which is skipped.
                if column or end < 0 or _trim(text, pos, end)[0] < _trim(text, pos, end)[1]:
                    return -1
                pos = end + 1
                break
            begin, last = _trim(text, pos, end)  # the cell's content is text[begin:last]
            value = np.nan
            flags = 0
            if begin < last:
                is_blank = False
                value, flags, stop = _parse_number(text, begin, last, decimal_mark)
                if not flags or stop < last:
                    value = np.nan
                    code = word_code(text, begin, last)
                    flags = HAS_TEXT
                    for word in missing_codes:
                        if word == code:
                            flags = 0
            numbers[column, row] = value
            columns[column] |= flags
            pos = end + 1
        if not is_blank:
            row += 1
    return row


@kernel
def word_code(text, begin, end):
    """Encode a word of up to 7 bytes as one integer, ignoring case. Return -1 for a longer word."""
    if end - begin > 7:
        return -1
    code = 0
    for i in range(begin, end):
        char = text[i]
        is_capital = ord("A") <= char <= ord("Z")
        code = code * 256 + np.int64(char | _CASE_BIT if is_capital else char)
    return code


@kernel
def find_cells(text, separator, is_wanted, spans):
    """Locate the cells of some columns in a file that `read_numbers` has accepted.

    Args:
        text: The file's bytes, uint8.
        separator: The byte between cells.
        is_wanted: bool[columns], the columns to locate.
        spans: Output, int64[rows, wanted columns, 2]: the start and end of each cell, quotes included.
    """
    pos = 0
    row = 0
    size = text.size
    while pos < size and row < spans.shape[0]:
        is_blank, out_column = True, 0
        for column in range(is_wanted.size):
            end = _cell_end(text, pos, separator)
            begin, last = _trim(text, pos, end)
            is_blank &= begin == last
            if is_wanted[column]:
                spans[row, out_column, 0] = pos
                spans[row, out_column, 1] = end
                out_column += 1
            pos = end + 1
            if end >= size or text[end] == _NEWLINE:
                break
        if not is_blank:
            row += 1
