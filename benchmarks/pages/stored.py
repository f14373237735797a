"""The stored results of the benchmarks, and where each was measured."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from pathlib import Path
from statistics import median

ROOT = Path(__file__).resolve().parents[2]
RESULTS = ROOT / "benchmarks" / "results"
# The page states the machine and the commit of this result once, for all results that share them.
REFERENCE = "large_calls_cpu"


def exists(result: str) -> bool:
    return (RESULTS / f"{result}.json").exists()


def load(result: str) -> dict:
    return json.loads((RESULTS / f"{result}.json").read_text(encoding="utf-8"))


def select(result: str, **values: object) -> list[dict]:
    """Return the rows of a result that have these values."""
    return [row for row in load(result)["rows"] if values.items() <= row.items()]


def find(result: str, **values: object) -> dict:
    """Return the only row of a result that has these values."""
    rows = select(result, **values)
    if len(rows) != 1:
        raise LookupError(f"{result}.json has {len(rows)} rows with {values}, not one")
    return rows[0]


def median_row(result: str, column: str, **values: object) -> dict:
    """Return the row with these values whose ``column`` is the median. A result has one such row for each seed."""
    rows = sorted(select(result, **values), key=lambda row: row[column])
    return rows[len(rows) // 2]


def median_of_seeds(summarize: Callable[[list[float]], float], rows: list[dict], column: str) -> float:
    """Summarize a column for each seed, and return the median. Rows without the column do not count."""
    by_seed: dict[int, list[float]] = {}
    for row in rows:
        if column in row:
            by_seed.setdefault(row["seed"], []).append(row[column])
    return median(map(summarize, by_seed.values()))


def hardware(result: str) -> str:
    """Return the GPU of a result, or else its processor."""
    stored = load(result)
    if "gpu" in stored:
        return " ".join(stored["gpu"].split()[:2])
    return processor(result)


def processor(result: str) -> str:
    """Return the cores, the model and the vector instructions of a result's CPU."""
    machine = load(result)["machine"]
    model, _, vectors = machine["processor"].rpartition(", ")
    model = re.sub(r"\(R\)| Processor| @.*", "", model)
    vectors = {"avx2": "AVX2", "avx512f": "AVX-512"}.get(vectors, vectors)
    return f"{machine['cores']} cores of {model} ({vectors})"


def is_like_reference(result: str) -> bool:
    """Whether a result has the commit, the date and the hardware that the page states at its top."""
    stored, reference = load(result), load(REFERENCE)
    same_run = all(stored[field] == reference[field] for field in ("commit", "date"))
    return same_run and hardware(result) == hardware(REFERENCE)
