"""Read CSV files and Excel workbooks as rows of texts, below a header that is found by its column names.

A *record* is the list of cells in one line of a table. The records below the header become rows: dicts from column name
to text. ``names`` are the normalised column names that the toolkit knows, such as ``prompt``.
"""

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
from typing import Any, NamedTuple

from raft.core.errors import UserError
from raft.core.terminal import note
from raft.data.files.streams import MAX_LINE, TextFile, check_expansion, open_bytes, refuse_unsupported_format
from raft.data.messages import quote
from raft.data.rows import plain_name

SEPARATORS = ",\t;|"
MAX_TITLE_ROWS = 30  # the header is within this many rows of the top
_NO_SEPARATOR = "\x1f"  # a character that no text has, for tables with a single column
_FORMULA = re.compile(rb"<(\w+:)?f[ >]")  # the XML element of a formula in a sheet
_RECOMPUTES_ON_LOAD = re.compile(rb'fullCalcOnLoad="(1|true)"')
_NUMBER_FORMAT = re.compile(r"(?P<digits>0+(?:\.(?P<decimals>0+))?)(?P<percent>%?)")  # such as 000, 0.00 or 0%
Record = tuple[int, list[str]]  # the number of a row's first line, and its cells


class Header(NamedTuple):
    """The record that names the columns of a table."""

    position: int  # among the records, from 0
    num_known: int  # cells with a known column name
    width: int  # cells that are not blank; 0 for an empty table


def find_header(records: Iterable[Sequence[str]], names: Collection[str]) -> Header:
    """Find the header below any title: by the known column ``names``, or else as the first of the widest records."""
    best = Header(0, 0, 0)
    for position, cells in enumerate(islice(records, MAX_TITLE_ROWS)):
        num_known = sum(plain_name(cell) in names for cell in cells)
        width = sum(bool(cell.strip()) for cell in cells)
        if best.num_known:  # a header with known names gives way only to a wider one with more of them
            is_better = width > best.width and num_known > best.num_known
        else:
            # A record wins if it is wider, or has two known names, or mostly known names. One known name among several
            # cells is not enough, because a row of data may have a cell such as "text".
            is_better = width > best.width or num_known > 1 or 2 * num_known > width
        if is_better:
            best = Header(position, num_known, width)
    return best


def csv_rows(file: TextFile, names: Collection[str]) -> Iterator[tuple[str, object]]:
    """Yield the location and row of each record in a CSV file with any of ``SEPARATORS``."""
    # Choose the separator: the one that gives the most known column names, or else the most regular table.
    with closing(file.lines()) as lines:
        first_lines = list(islice(lines, MAX_TITLE_ROWS))
    with long_cells_allowed():
        tables = {separator: list(csv.reader(first_lines, delimiter=separator)) for separator in SEPARATORS}
    headers = {separator: find_header(table, names) for separator, table in tables.items()}
    if any(header.num_known for header in headers.values()):
        separator = max(headers, key=lambda separator: (headers[separator].num_known, headers[separator].width))
    else:
        separator = max(tables, key=lambda separator: _regularity(tables[separator], separator, file))
    header = headers[separator]
    if not header.width:
        return

    # Choose the rest of the CSV dialect: spaces after the separator, and quoting.
    first_name, *other_names = tables[separator][header.position]
    delimiter = separator if other_names else _NO_SEPARATOR  # in a single column, commas are text
    is_spaced = bool(other_names) and all(name.startswith(" ") for name in other_names)  # as in "prompt, answer"
    dialect: dict[str, Any] = {"delimiter": delimiter, "skipinitialspace": is_spaced and not first_name.startswith(" ")}
    if delimiter in ("\t", _NO_SEPARATOR) and not _has_valid_quotes(file, dialect):
        dialect["quoting"] = csv.QUOTE_NONE  # such files are often written without quoting
        note(f"{file.path}: its quotation marks do not enclose whole cells, so they are read as text")
    yield from _rows_below_header(_records(file, dialect), header.position, file.path)


def _regularity(table: list[list[str]], separator: str, file: TextFile) -> tuple[int, ...]:
    """Return a sort key for a separator, from the ``table`` that it gives; the best separator has the largest key.

    The key is (whether it splits the first line and leaves valid quotes, rows of the most common width, that width).
    It is (), the smallest key, if the separator splits no line.
    """
    widths = Counter(len(cells) for cells in table if len(cells) > 1)
    if not widths:
        return ()
    num_cells, num_rows = widths.most_common(1)[0]
    splits_first_line = len(next(filter(None, table))) > 1
    is_valid = splits_first_line and (separator == "\t" or _has_valid_quotes(file, {"delimiter": separator}))
    return is_valid, num_rows, num_cells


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
    """Yield the records of a CSV file with their line numbers; raise UserError for invalid quoting."""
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


def _rows_below_header(records: Iterator[Record], header_position: int, path: str) -> Iterator[tuple[str, object]]:
    """Yield the location and row of each record. For a record that does not fit the header, yield a UserError."""
    *above, (line, header) = islice(records, header_position + 1)  # `records` continues below the header
    if any("".join(cells).strip() for _, cells in above):
        note(f"{path}: the header is in line {line}; ignoring the text above it")
    names = [cell.strip() for cell in header]
    if duplicates := [name for name, count in Counter(names).items() if name and count > 1]:
        raise UserError(f"{path}:{line}: found the column {quote(duplicates[0])} twice, expected each name once")
    width = max(i for i, name in enumerate(names, 1) if name)  # up to the last column with a name
    for line, cells in records:
        source = f"{path}:{line}"
        if cells == header or "".join(cells).strip() in ("", "```"):  # a repeated header, a blank, or a code fence
            continue
        if len(cells) < width or "".join(cells[len(names) :]).strip():  # too few cells, or text beyond the header
            remedy = "Quote cells that contain the separator or a line break"
            yield source, UserError(f"{source}: found {len(cells)} cells, expected the header's {width}. {remedy}")
        else:
            named = enumerate(zip(names, cells, strict=False), 1)
            yield source, {name or f"column_{i}": cell for i, (name, cell) in named if name or cell.strip()}


def _cell_as_displayed(cell: Any) -> str:
    """Format a cell as a spreadsheet shows it, with its leading and trailing zeros; dates as in ISO 8601."""
    value = cell.value
    if value is None:
        return ""
    if isinstance(value, datetime.datetime):
        return str(value).removesuffix(" 00:00:00")
    if type(value) not in (int, float):
        return str(value).replace("_x000D_", "")  # Excel's escape for a carriage return
    excel_digits = f"{value:.15g}"  # Excel keeps 15 significant digits
    number_format = _NUMBER_FORMAT.fullmatch(cell.number_format or "")
    if not number_format:
        return excel_digits if isinstance(value, float) else str(value)
    width, num_decimals = len(number_format["digits"]), len(number_format["decimals"] or "")
    with localcontext(rounding=ROUND_HALF_UP):
        magnitude = abs(Decimal(excel_digits)) * (100 if number_format["percent"] else 1)
        digits = f"{magnitude:0{width}.{num_decimals}f}"
    sign = "-" if value < 0 and float(digits) > 0 else ""
    return sign + digits + number_format["percent"]


def excel_rows(path: str, names: Collection[str]) -> Iterator[tuple[str, object]]:
    """Yield the rows of the first visible sheet with known column names, and name the other sheets."""
    sheets = _read_sheets(path)
    headers = {title: find_header(rows, names) for title, rows in sheets.items()}
    nonempty_titles = [title for title in sheets if headers[title].width]
    if not nonempty_titles:
        return
    title = max(nonempty_titles, key=lambda title: headers[title].num_known > 0)
    if others := [other for other in nonempty_titles if other != title]:
        note(f"{path}: reading the sheet {title}, ignoring {', '.join(others)}")
    width = max(map(len, sheets[title]))
    records = enumerate((cells + [""] * (width - len(cells)) for cells in sheets[title]), 1)
    yield from _rows_below_header(records, headers[title].position, path)


def _read_sheets(path: str) -> dict[str, list[list[str]]]:
    """Return the texts of each visible sheet's cells, by the sheet's title."""
    with open_bytes(path) as stream:
        data = stream.read()
    if not data.startswith(b"PK"):  # a workbook is a zip archive
        refuse_unsupported_format(path, data[:64])
    try:
        with zipfile.ZipFile(io.BytesIO(data)) as archive, warnings.catch_warnings():
            warnings.simplefilter("ignore")  # about styles
            check_expansion(path, sum(part.file_size for part in archive.infolist()), "zip")
            values = dict(_cells(data, data_only=True))
            sheets = {title: [[*map(_cell_as_displayed, row)] for row in rows] for title, rows in values.items()}
            parts = [name for name in archive.namelist() if "sheets/" in name]
            if any(_FORMULA.search(archive.read(name)) for name in parts):
                workbook = b"".join(archive.read(name) for name in archive.namelist() if name.endswith("workbook.xml"))
                _add_formulas(path, sheets, values, data, is_stale=bool(_RECOMPUTES_ON_LOAD.search(workbook)))
            return sheets
    except UserError, MemoryError:
        raise
    except Exception as error:  # of zip, XML and openpyxl
        raise UserError(f"{path}: found an invalid Excel workbook ({error}). Save it again as .xlsx.") from error


def _cells(data: bytes, *, data_only: bool) -> Iterator[tuple[str, list[Any]]]:
    """Yield each visible sheet's title and rows. A formula gives its stored value if ``data_only``, else its text."""
    from openpyxl import load_workbook

    for sheet in load_workbook(io.BytesIO(data), read_only=True, data_only=data_only).worksheets:
        if sheet.sheet_state == "visible":
            sheet.reset_dimensions()  # some programs record a wrong size
            yield sheet.title, [*sheet.iter_rows()]


def _add_formulas(
    path: str, sheets: dict[str, list[list[str]]], values: dict[str, list[Any]], data: bytes, *, is_stale: bool
) -> None:
    """Replace the cells of formulas that were never computed by the formulas' texts, and print a note.

    Libraries save any string that starts with ``=`` as a formula, so such a cell is probably meant as text.

    Args:
        sheets: the texts to correct, in place.
        values: openpyxl's cells with the stored results of the formulas.
        data: the bytes of the workbook.
        is_stale: whether the workbook asks to be computed when it is opened; XlsxWriter then stores 0.
    """
    addresses = []
    # openpyxl's data types are "f" for a formula, and "n" for a number or an empty cell.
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
