"""Numbers, tables and captions in Markdown."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence

from benchmarks.pages.stored import hardware, is_like_reference, load, processor

QUANTITY = re.compile(r"-|\d[\d.,e-]*( \S+)?")
SELECTION = re.compile(r"(?P<start>.* --only) (?P<parts>[\w ]+)")
SECONDS_PER_UNIT = {"years": 365.25 * 86400, "days": 86400, "h": 3600, "min": 60, "s": 1, "ms": 1e-3}
LEAST_SECONDS = {"years": 730 * 86400, "days": 2 * 86400, "h": 2 * 3600, "min": 120, "s": 1}
# Targets and diagnostics, which stay in the stored results.
HIDDEN_COLUMNS = {"asked", "parts", "peers", "exit codes", "planned read", "read GB/s", "write GB/s"}


class Row:
    """The cells of a table's row, and the name of the stored result that they come from."""

    def __init__(self, result: str, *cells: object) -> None:
        self.result = result
        self.cells = cells


def cell(value: object) -> str:
    """Return a value as text. Floats get three digits, and an exponent only if they are as small as errors are."""
    if value is None:
        return "-"
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, int):
        return f"{value:,}" if value >= 10_000 else str(value)
    if isinstance(value, float):
        if 0 < value < 1e-3:
            return f"{value:.1e}".replace("e-0", "e-")
        rounded = float(f"{value:.3g}")
        return cell(int(rounded)) if rounded.is_integer() else str(rounded)
    return re.sub(r"[\d.]+e\+\d+", lambda match: cell(float(match[0])), str(value))


def duration(seconds: float, digits: int = 3) -> str:
    """Return a time with a unit that keeps its number short."""
    unit = next((unit for unit, least_s in LEAST_SECONDS.items() if seconds >= least_s), "ms")
    rounded = float(f"{seconds / SECONDS_PER_UNIT[unit]:.{digits}g}")
    return f"{cell(rounded)} {unit}"


def speed(ratio: float) -> str:
    """Return a relative speed, with no more digits than repeated runs support."""
    return f"{ratio:.0f}" if ratio >= 10 else f"{ratio:.2f}"


def grid(headings: Iterable[str], rows: Iterable[Iterable[object]]) -> str:
    """Return a table in which the columns of numbers are aligned right."""
    body = [[cell(value) for value in row] for row in rows]
    rules = ["---:" if all(map(QUANTITY.fullmatch, column)) else "---" for column in zip(*body, strict=True)]
    return "\n".join(f"| {' | '.join(line)} |" for line in [list(headings), rules, *body])


def origin(result: str) -> str:
    """Return the words that introduce the command of a result. They omit what the top of the page says."""
    if is_like_reference(result):
        return "Measured with"
    stored = load(result)
    host = f" and {processor(result)}" if "gpu" in stored else ""
    place = ", with all files in RAM" if stored.get("file_system") == "tmpfs" else ""
    return f"Commit {stored['commit']}, {stored['date']}, {hardware(result)}{host}{place}"


def joined(commands: Iterable[str]) -> list[str]:
    """Join the commands that differ only in the parts that their ``--only`` selects."""
    parts: dict[str, list[str]] = {}
    for command in dict.fromkeys(commands):
        selection = SELECTION.fullmatch(command)
        if selection:
            parts.setdefault(selection["start"], []).append(selection["parts"])
        else:
            parts[command] = []
    return [" ".join([start, *selected]) for start, selected in parts.items()]


def caption(*results: str) -> str:
    """Return the commands that measure some results, with a line for each origin."""
    commands: dict[str, list[str]] = {}
    for result in results:
        commands.setdefault(origin(result), []).append(load(result)["command"])
    lines = [f"{words}: `{'`, `'.join(joined(texts))}`" for words, texts in commands.items()]
    return f"<small>{'<br>'.join(lines)}</small>"


def table(headings: Sequence[str], rows: Iterable[Row]) -> str:
    """Return a table with a caption."""
    rows = list(rows)
    return f"{grid(headings, (row.cells for row in rows))}\n\n{caption(*(row.result for row in rows))}"


def stored_table(result: str) -> str:
    """Return all rows of a result under the headings that its script gave them."""
    rows = load(result)["rows"]
    columns = [column for column in rows[0] if column not in HIDDEN_COLUMNS]
    return table(columns, (Row(result, *(row.get(column) for column in columns)) for row in rows))
