"""Read CSV files and Excel workbooks as rows of texts, below a header that is found by its column names."""

import csv
import datetime
import io
import re
import warnings
import zipfile
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from decimal import ROUND_HALF_UP, Decimal, localcontext
from itertools import islice
from typing import Any

from raft.core.errors import UserError
from raft.core.terminal import note
from raft.data.files.streams import MAX_LINE, TextFile, check_expansion, open_bytes, refuse_foreign
from raft.data.messages import quote
from raft.data.rows import plain_name

SEPARATORS = ",\t;|"
MAX_TITLE_ROWS = 30
_FORMULA, _STALE = re.compile(rb"<(\w+:)?f[ >]"), re.compile(rb'fullCalcOnLoad="(1|true)"')
Record = tuple[int, list[str]]  # first line, cells


def find_header(records: Iterable[Sequence[str]], names: Collection[str]) -> tuple[tuple[int, int], int]:
    """Find the header below any title: by known column names, or else the first of the widest records.

    Returns:
        ``((number of known names, number of filled cells), index)`` of the header.
    """
    best, index = (0, 0), 0
    for i, cells in enumerate(islice(records, MAX_TITLE_ROWS)):
        num_known, width = sum(plain_name(cell) in names for cell in cells), sum(bool(cell.strip()) for cell in cells)
        # A row of data may have a cell such as "text", and a title may be "Prompt".
        is_wider, is_clear_header = width > best[1], num_known > 1 or 2 * num_known > width
        # Once a record has known names, only a wider one with more of them replaces it.
        if (is_wider and num_known > best[0]) if best[0] else (is_wider or is_clear_header):
            best, index = (num_known, width), i
    return best, index


def csv_rows(file: TextFile, names: Collection[str]) -> Iterator[tuple[str, object]]:
    """Yield the rows of a table with any usual separator; a row that does not fit the header is a UserError."""
    with closing(file.lines()) as lines:
        first_lines = list(islice(lines, MAX_TITLE_ROWS))
    with long_cells_allowed():
        tables = {separator: list(csv.reader(first_lines, delimiter=separator)) for separator in SEPARATORS}
    has_names = any(find_header(table, names)[0][0] for table in tables.values())

    def separator_score(separator: str) -> tuple[int, ...]:
        """Rank by the header's known names and cells; without such names, by valid quotes and rows of equal width."""
        (num_known, width), _ = find_header(tables[separator], names)
        if has_names:
            return num_known, width
        widths = Counter(len(cells) for cells in tables[separator] if len(cells) > 1)
        if not widths:
            return ()
        num_cells, num_rows = widths.most_common(1)[0]
        splits_first_line = len(next(filter(None, tables[separator]))) > 1
        is_valid = splits_first_line and (separator == "\t" or _has_valid_quotes(file, {"delimiter": separator}))
        return is_valid, num_rows, num_cells

    separator = max(tables, key=separator_score)
    (_, width), index = find_header(tables[separator], names)
    if not width:
        return
    header = tables[separator][index]
    is_spaced = len(header) > 1 and all(cell.startswith(" ") for cell in header[1:]) and not header[0].startswith(" ")
    # A single column has no separator: commas in it are text.
    dialect: dict[str, Any] = {"delimiter": separator if header[1:] else "\x1f", "skipinitialspace": is_spaced}
    if dialect["delimiter"] in "\t\x1f" and not _has_valid_quotes(file, dialect):
        dialect["quoting"] = csv.QUOTE_NONE  # such files are often written without quoting
        note(f"{file.path}: its quotation marks do not enclose whole cells, so they are read as text")
    yield from _below_header(_records(file, dialect), index, file.path)


@contextmanager
def long_cells_allowed() -> Iterator[None]:
    """Set the csv module's limit on a cell's length only in this block, because the whole process shares that limit."""
    callers_limit = csv.field_size_limit(MAX_LINE)
    try:
        yield
    finally:
        csv.field_size_limit(callers_limit)


def _has_valid_quotes(file: TextFile, dialect: dict[str, Any]) -> bool:
    with long_cells_allowed(), suppress(csv.Error):
        for _ in csv.reader(file.lines(), strict=True, **dialect):
            pass
        return True
    return False


def _records(file: TextFile, dialect: dict[str, Any]) -> Iterator[Record]:
    reader, line = csv.reader(file.lines(), strict=True, **dialect), 1
    try:
        while True:
            with long_cells_allowed():  # not around the yield, during which the caller's code runs
                cells = next(reader, None)
            if cells is None:
                return
            yield line, cells
            line = reader.line_num + 1
    except csv.Error as error:
        problem = f"found a quotation mark that does not enclose a whole cell ({error})"
        raise UserError(f'{file.path}:{line}: {problem}. Quote the cell, and write "" for each mark in it.') from None


def _below_header(records: Iterator[Record], index: int, path: str) -> Iterator[tuple[str, object]]:
    *above, (line, header) = islice(records, index + 1)
    if any("".join(cells).strip() for _, cells in above):
        note(f"{path}: the header is in line {line}; ignoring the text above it")
    names = [cell.strip() for cell in header]
    if duplicates := [name for name, count in Counter(names).items() if name and count > 1]:
        raise UserError(f"{path}:{line}: found the column {quote(duplicates[0])} twice, expected each name once")
    width = max(i for i, name in enumerate(names, 1) if name)
    for line, cells in records:
        source = f"{path}:{line}"
        if cells == header or "".join(cells).strip() in ("", "```"):
            continue
        if len(cells) < width or "".join(cells[len(names) :]).strip():
            remedy = "Quote cells that contain the separator or a line break"
            yield source, UserError(f"{source}: found {len(cells)} cells, expected the header's {width}. {remedy}")
        else:
            named = enumerate(zip(names, cells, strict=False), 1)
            yield source, {name or f"column_{i}": cell for i, (name, cell) in named if name or cell.strip()}


def shown(cell: Any) -> str:
    """Format a cell as a spreadsheet shows it, with its leading and trailing zeros; dates as in ISO 8601."""
    value = cell.value
    if isinstance(value, datetime.datetime):
        return str(value).removesuffix(" 00:00:00")
    if type(value) not in (int, float):
        return "" if value is None else str(value).replace("_x000D_", "")
    if number_format := re.fullmatch(r"(0+(?:\.(0+))?)(%?)", cell.number_format or ""):
        format_spec = f"0{len(number_format[1])}.{len(number_format[2] or '')}f"
        with localcontext() as context:
            context.rounding = ROUND_HALF_UP
            digits = f"{abs(Decimal(f'{value:.15g}')) * (100 if number_format[3] else 1):{format_spec}}"
        return "-" * (value < 0 and float(digits) > 0) + digits + number_format[3]
    return f"{value:.15g}" if isinstance(value, float) else str(value)


def excel_rows(path: str, names: Collection[str]) -> Iterator[tuple[str, object]]:
    """Yield the rows of the first visible sheet with known column names, and name the other sheets."""
    sheets = _read_sheets(path)
    headers = {title: find_header(rows, names) for title, rows in sheets.items()}
    nonempty_titles = [title for title in sheets if headers[title][0][1]]
    if not nonempty_titles:
        return
    title = max(nonempty_titles, key=lambda title: headers[title][0][0] > 0)
    if others := [other for other in nonempty_titles if other != title]:
        note(f"{path}: reading the sheet {title}, ignoring {', '.join(others)}")
    width = max(map(len, sheets[title]))
    records = enumerate((cells + [""] * (width - len(cells)) for cells in sheets[title]), 1)
    yield from _below_header(records, headers[title][1], path)


def _read_sheets(path: str) -> dict[str, list[list[str]]]:
    with open_bytes(path) as stream:
        data = stream.read()
    if not data.startswith(b"PK"):
        refuse_foreign(path, data[:64])
    try:
        with zipfile.ZipFile(io.BytesIO(data)) as archive, warnings.catch_warnings():
            warnings.simplefilter("ignore")  # about styles
            check_expansion(path, sum(part.file_size for part in archive.infolist()), "zip")
            values = dict(_cells(data, data_only=True))
            sheets = {title: [[*map(shown, row)] for row in rows] for title, rows in values.items()}
            parts = [name for name in archive.namelist() if "sheets/" in name]
            if any(_FORMULA.search(archive.read(name)) for name in parts):
                _add_formulas(path, sheets, values, data, is_stale=bool(_STALE.search(_workbook_part(archive))))
            return sheets
    except UserError, MemoryError:
        raise
    except Exception as error:  # of zip, XML and openpyxl
        raise UserError(f"{path}: found an invalid Excel workbook ({error}). Save it again as .xlsx.") from error


def _cells(data: bytes, *, data_only: bool) -> Iterator[tuple[str, list[Any]]]:
    """Yield title and rows of each visible sheet, with the stored values of its formulas or with their texts."""
    from openpyxl import load_workbook

    for sheet in load_workbook(io.BytesIO(data), read_only=True, data_only=data_only).worksheets:
        if sheet.sheet_state == "visible":
            sheet.reset_dimensions()  # some programs record a wrong size
            yield sheet.title, [*sheet.iter_rows()]


def _workbook_part(archive: zipfile.ZipFile) -> bytes:
    return b"".join(archive.read(name) for name in archive.namelist() if name.endswith("workbook.xml"))


def _add_formulas(
    path: str, sheets: dict[str, list[list[str]]], values: dict[str, list[Any]], data: bytes, *, is_stale: bool
) -> None:
    """Fill each never-computed formula's cell with its text, since libraries save any ``=...`` string as a formula.

    Args:
        is_stale: whether the workbook asks to be computed when it is opened; XlsxWriter then stores 0.
    """
    addresses = []
    for title, rows in _cells(data, data_only=False):
        for cell in (cell for row in rows for cell in row if cell.data_type == "f" and isinstance(cell.value, str)):
            stored = values[title][cell.row - 1][cell.column - 1]
            if stored.data_type == "n" and (stored.value is None or (is_stale and stored.value == 0)):
                sheets[title][cell.row - 1][cell.column - 1] = cell.value
                addresses.append(f"{title}!{cell.coordinate}")
    if addresses:
        note(
            f"{path}: {len(addresses)} formulas have no value and are read as text (first: {addresses[0]}). For their "
            "values, open and save the file in a spreadsheet program."
        )
