"""Write the tables and plots of README.md and docs/ from the stored benchmark results.

python benchmarks/readme.py           rewrite the generated tables, and draw the plots
python benchmarks/readme.py --check   exit with 1 if the tables are not what the results say
"""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Iterable
from functools import partial
from pathlib import Path

from summary import SUMMARIES

ROOT = Path(__file__).parent.parent
RESULTS = ROOT / "benchmarks" / "results"
PAGES = (ROOT / "README.md", ROOT / "docs" / "benchmarks.md")
PART = re.compile(r"<!-- generated:(\w+) -->\n.*?<!-- /generated -->", re.DOTALL)
NOT_ON_GPUS = "The speed on several GPUs has not been measured: that code has run on simulated GPUs only."
# Targets and diagnostics, which stay in the stored results.
HIDDEN = {"asked", "parts", "peers", "exit codes", "planned read", "read GB/s", "write GB/s"}
# Such a column moves to the caption if all rows agree in it.
SETTINGS = ("N", "D", "dtype", "budget", "mask", "causal")
# Of these results, the page shows some rows.
SHOWN_ROWS = {
    "gpu_kernels": lambda row: row["mask"] == "causal" and "16" not in row["dtype"],
    "gpu_file": lambda row: not row["cover"].startswith("auto"),
    "calls_cpu": lambda row: "boolean" not in row["call"],
}
HEADINGS = {
    "ours, ms": "ms", "torch, ms": "PyTorch ms", "torch / ours": "ratio", "s": "seconds", "of ours": "relative time",
    "kernel s": "resident s", "times": "faults",
}  # fmt: skip
VALUES = {
    None: "-", "flash": "FlashAttention-2", "efficient": "memory-efficient", "cqs: cqs": "cqs",
    "rectangular: rectangular": "rectangular",
}  # fmt: skip


def load(name: str) -> dict:
    return json.loads((RESULTS / f"{name}.json").read_text(encoding="utf-8"))


def select(name: str, **values: object) -> list[dict]:
    """Return the stored rows of a benchmark that have these values."""
    return [row for row in load(name)["rows"] if values.items() <= row.items()]


def cell(value: object) -> str:
    """Return a value as text. Floats get three digits, and an exponent only if they are as small as errors are."""
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, int):
        return f"{value:,}" if value >= 10_000 else str(value)
    if isinstance(value, float):
        if 0 < value < 1e-3:
            return f"{value:.1e}".replace("e-0", "e-")
        rounded = float(f"{value:.3g}")
        return cell(int(rounded)) if rounded.is_integer() else str(rounded)
    return re.sub(r"[\d.]+e\+\d+", lambda match: cell(float(match[0])), str(VALUES.get(value, value)))


def grid(headings: Iterable[str], rows: Iterable[Iterable[object]]) -> str:
    header = [HEADINGS.get(name, name) for name in headings]
    lines = [header, ["---"] * len(header), *(map(cell, row) for row in rows)]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def origin(stored: dict) -> str:
    """Return the machine, commit and command of a result."""
    where = [stored.get("gpu")]
    if machine := stored.get("machine"):
        where.append(f"{machine['cores']} cores of {re.sub(r'[(]R[)]| Processor', '', machine['processor'])}")
    command = f"`{stored['command']}`" if stored["command"] else "Its script is not in the repository."
    hardware = ", ".join(filter(None, [*where, stored.get("peer")]))
    return f"{hardware}; commit {stored['commit'] or 'unknown'}, {stored['date']}. {command}"


def table(name: str) -> str:
    """Return the stored rows of a benchmark as a table with a caption."""
    stored = load(name)
    rows = list(filter(SHOWN_ROWS.get(name), stored["rows"]))
    fixed = [key for key in SETTINGS if key in rows[0] and len({row[key] for row in rows}) == 1]
    columns = [key for key in rows[0] if key not in HIDDEN and key not in fixed]
    settings = ", ".join(f"{key} = {cell(rows[0][key])}" for key in fixed)
    caption = ". ".join(filter(None, [settings, origin(stored)]))
    return f"{grid(columns, ([row.get(key) for key in columns] for row in rows))}\n\n<small>{caption}</small>"


def summary(name: str) -> str:
    """Return a table of single figures, each with the origin of its result in a caption."""
    results, rows = list(dict.fromkeys(figure.result for figure in SUMMARIES[name])), []
    for figure in SUMMARIES[name]:
        cells = {key: cell(value) for key, value in select(figure.result, **figure.where)[0].items()}
        mark = f" <sup>{results.index(figure.result) + 1}</sup>"
        rows.append((figure.what.format_map(cells) + mark, figure.answer.format_map(cells)))
    origins = (f"<sup>{number}</sup> {origin(load(result))}" for number, result in enumerate(results, 1))
    return f"{grid(('what', 'result'), rows)}\n\n<small>{'<br>'.join(origins)}</small>"


def gpu_model(name: str) -> str:
    return load(name)["gpu"].split()[1]


def head_seconds() -> dict[str, dict[int, float]]:
    """Return the measured seconds of one causal head with D = 64, by machine and number of tokens."""

    def from_rate(name: str, column: str, unit: float) -> dict[int, float]:
        rows = select(name, dtype="float32", D=64, mask="causal")
        return {row["N"]: 2 * row["N"] ** 2 * row["D"] / (row[column] * unit) for row in rows}

    heads, host = load("gpu_host")["heads"], select("gpu_host", budget="1GiB")[0]
    return {
        f"{load('peers')['machine']['cores']} CPU cores, float32": from_rate("peers", "ours GFLOP/s", 1e9),
        f"{gpu_model('gpu_kernels')}, float32": from_rate("gpu_kernels", "TFLOP/s", 1e12),
        f"{gpu_model('gpu_host')}, float16": {host["N"]: host["s"] / heads},
    }


def estimates() -> str:
    """Return the times of long jobs, extrapolated from the longest measured one of each machine."""

    def duration(measured: dict[int, float], tokens: int) -> str:
        seconds = measured[max(measured)] * (tokens / max(measured)) ** 2
        units = {"years": 365.25 * 86400, "days": 86400, "h": 3600, "min": 60, "s": 1}
        unit = next((name for name, size in units.items() if seconds >= 2 * size), "s")
        return f"{cell(float(f'{seconds / units[unit]:.2g}'))} {unit}"

    machines = head_seconds()
    sizes = [10**power for power in range(6, 10)]
    return grid(["tokens", *machines], ([n, *(duration(times, n) for times in machines.values())] for n in sizes))


def headline() -> str:
    """Return the figures of the README."""
    host = select("gpu_host", budget="1GiB")[0]
    cpu = select("large_calls_cpu", call="4096 tokens, causal, float32")[0]
    rows = [
        (
            f"{gpu_model('gpu_host')}, {load('gpu_host')['heads']} heads of {host['N']:,} tokens, {host['dtype']}, "
            "streamed from RAM through 1 GiB, with older kernels",
            f"{host['s']:.2f} s",
            f"all arrays on the GPU: {host['kernel s']:.2f} s",
        ),
        (
            "Two CPU cores, 4 heads of 4096 tokens, float32",
            f"{cpu['ours, ms']} ms",
            f"PyTorch: {cpu['peer, ms']} ms",
        ),
    ]
    return grid(("causal, head dimension 64", "cqsa_arrays", "for comparison"), rows) + "\n\n" + billion_headline()


SKIPPING_JOBS = {
    "skipping_alibi": "causal ALiBi without a window, killed once: distant keys are proved to have weight 0",
    "skipping_density": "density of 100,000,000 points of the plane, in random order, killed once",
}


def skipping() -> str:
    """Return the tables of ``skipping.py``, as far as they are stored."""
    every = "skipping", "skipping_data", "skipping_traffic", *SKIPPING_JOBS, "skipping_alibi_gpu"
    names = [name for name in every if (RESULTS / f"{name}.json").exists()]
    return "\n\n".join(map(table, names)) or "`python benchmarks/skipping.py` measures this; no run is stored yet."


def billion_headline() -> str:
    """Return the table of the finished jobs of a billion tokens."""
    _, _, killed, resumed, _, few, _ = select("billion_finished")
    [linear] = select("linear_attention_job")
    jobs = [
        (
            "`cqsa attend --window 127,0`, killed once",
            killed["s"] + resumed["s"],
            max(killed["peak MiB"], resumed["peak MiB"]),
        ),
        ("`cqsa attend`, 16 queries against all keys", few["s"], few["peak MiB"]),
        ("causal linear attention, killed once", linear["until the kill s"] + linear["resumed s"], linear["peak MiB"]),
    ]
    for name, job in SKIPPING_JOBS.items():
        if (RESULTS / f"{name}.json").exists():
            *_, killed, resumed, _ = select(name)
            jobs.append((job, killed["s"] + resumed["s"], max(killed["peak MiB"], resumed["peak MiB"])))
    tokens = load("billion_finished")["tokens"]
    heading = f"from a file, on two CPU cores, verified; unless a row says otherwise, {tokens:,} tokens of 8 numbers"
    return grid((heading, "time", "peak memory"), [(job, f"{s:.0f} s", f"{peak} MiB") for job, s, peak in jobs])


def many_gpus() -> str:
    """The speed-up by the number of GPUs, for the README."""
    if not (RESULTS / "many_scaling_cuda.json").exists():
        return NOT_ON_GPUS
    stored, cases = load("many_scaling_cuda"), {}
    for row in stored["rows"]:
        case = {name: row[name] for name in ("N", "D", "mask", "how")}
        if row["devices"] > 1:
            cases.setdefault(tuple(case.values()), case)[f"speed-up, {row['devices']} GPUs"] = row["speed-up"]
    rows = list(cases.values())
    return f"{grid(rows[0], (row.values() for row in rows))}\n\n{origin(stored)}" if rows else NOT_ON_GPUS


def many_gpus_in_detail() -> str:
    """All tables that ``gpu_many.py`` has stored for GPUs."""
    names = (f"many_{part}_cuda" for part in ("scaling", "sharing", "long"))
    return "\n\n".join(table(name) for name in names if (RESULTS / f"{name}.json").exists()) or NOT_ON_GPUS


# The parts that are not the table of one result.
SPECIAL_PARTS = {
    **{f"summary_{name}": partial(summary, name) for name in SUMMARIES},
    "headline": headline,
    "skipping": skipping,
    "estimates": estimates,
    "many_gpus": many_gpus,
    "many_gpus_in_detail": many_gpus_in_detail,
    "peers_origin": lambda: f"<small>GPU: {origin(load('gpu_peers'))} CPU: {origin(load('peers'))}</small>",
    "memory_origin": lambda: f"<small>{origin(load('memory'))}</small>",
    "scaling_origin": lambda: f"<small>Simulated on {origin(load('scaling'))}</small>",
}


def render(text: str) -> str:
    def part(match: re.Match[str]) -> str:
        name = match[1]
        body = SPECIAL_PARTS[name]() if name in SPECIAL_PARTS else table(name)
        return f"<!-- generated:{name} -->\n{body}\n<!-- /generated -->"

    return PART.sub(part, text)


def main() -> int:
    before = {page: page.read_text(encoding="utf-8") for page in PAGES}
    after = {page: render(text) for page, text in before.items()}
    if "--check" in sys.argv[1:]:
        return int(before != after)
    import overview  # needs Matplotlib, which the check does not

    figures = ROOT / "docs" / "figures"
    overview.draw_speed(figures / "speed.svg", load("gpu_peers"), load("peers"))
    overview.draw_memory(figures / "memory.svg", load("memory"), load("gpu_rivals"))
    for page, text in after.items():
        page.write_text(text, encoding="utf-8")
    return 0


if __name__ == "__main__":
    sys.exit(main())
