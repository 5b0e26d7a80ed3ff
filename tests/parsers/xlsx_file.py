"""Writes small spreadsheets for tests."""

import io
import zipfile
from string import ascii_uppercase

MAIN = "http://schemas.openxmlformats.org/spreadsheetml/2006/main"
OFFICE = "http://schemas.openxmlformats.org/officeDocument/2006/relationships"
PACKAGE = "http://schemas.openxmlformats.org/package/2006"


def xlsx(
    sheets: dict[str, list[tuple[str | float, ...]]], states: dict[str, str] | None = None, last_cell: str = ""
) -> bytes:
    """Return a minimal .xlsx file with these sheets.

    Args:
        sheets: The rows of each sheet, by the sheet's name.
        states: The visibility ("hidden" or "veryHidden") of the sheets that are not visible, by name.
        last_cell: The address of an extra cell to add to each sheet, such as "Z9000".
    """

    def cell(value: str | float) -> str:
        if isinstance(value, str):
            return f'<c t="inlineStr"><is><t>{value}</t></is></c>'
        return f"<c><v>{value}</v></c>"

    stream = io.BytesIO()
    with zipfile.ZipFile(stream, "w") as file:
        kind = "application/vnd.openxmlformats-officedocument.spreadsheetml"
        numbers = range(1, len(sheets) + 1)
        types = "".join(
            f'<Override PartName="/xl/worksheets/sheet{n}.xml" ContentType="{kind}.worksheet+xml"/>' for n in numbers
        )
        file.writestr(
            "[Content_Types].xml",
            f'<Types xmlns="{PACKAGE}/content-types"><Default Extension="rels" '
            'ContentType="application/vnd.openxmlformats-package.relationships+xml"/>'
            f'<Override PartName="/xl/workbook.xml" ContentType="{kind}.sheet.main+xml"/>{types}</Types>',
        )
        file.writestr(
            "_rels/.rels",
            f'<Relationships xmlns="{PACKAGE}/relationships"><Relationship Id="rId1" '
            f'Type="{OFFICE}/officeDocument" Target="xl/workbook.xml"/></Relationships>',
        )
        sheet_elements = "".join(
            f'<sheet name="{name}" state="{(states or {}).get(name, "visible")}" sheetId="{n}" r:id="rId{n}"/>'
            for n, name in enumerate(sheets, 1)
        )
        book = f'<workbook xmlns="{MAIN}" xmlns:r="{OFFICE}"><sheets>{sheet_elements}</sheets></workbook>'
        file.writestr("xl/workbook.xml", book)
        links = "".join(
            f'<Relationship Id="rId{n}" Type="{OFFICE}/worksheet" Target="worksheets/sheet{n}.xml"/>' for n in numbers
        )
        links = f'<Relationships xmlns="{PACKAGE}/relationships">{links}</Relationships>'
        file.writestr("xl/_rels/workbook.xml.rels", links)
        for n, rows in enumerate(sheets.values(), 1):
            body = "".join(f"<row>{''.join(map(cell, row))}</row>" for row in rows)
            if last_cell:
                body += f'<row r="{last_cell.lstrip(ascii_uppercase)}"><c r="{last_cell}"><v>1</v></c></row>'
            sheet = f'<worksheet xmlns="{MAIN}"><sheetData>{body}</sheetData></worksheet>'
            file.writestr(f"xl/worksheets/sheet{n}.xml", sheet)
    return stream.getvalue()
