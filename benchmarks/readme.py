"""Write the tables of README.md and docs/ from the stored benchmark results: figures there are never typed in.

python benchmarks/readme.py           rewrite the generated parts
python benchmarks/readme.py --check   exit with 1 if they are not what the results say
"""

from __future__ import annotations

import json
import re
import sys
from pathlib import Path

ROOT = Path(__file__).parent.parent
RESULTS = ROOT / "benchmarks" / "results"
PAGES = (ROOT / "README.md", ROOT / "docs" / "benchmarks.md")
PART = re.compile(r"<!-- generated:(\w+) -->\n.*?<!-- /generated -->", re.DOTALL)
NOT_ON_GPUS = "The speed on several GPUs has not been measured: that code has run on simulated GPUs only."


def cell(value: object) -> str:
    return f"{value:.3g}" if isinstance(value, float) else str(value)


def table(name: str) -> str:
    return markdown(json.loads((RESULTS / f"{name}.json").read_text()))


def markdown(stored: dict) -> str:
    """The stored rows as a Markdown table, with machine and date below."""
    rows = stored["rows"]
    lines = [" | ".join(rows[0]), " | ".join("---" for _ in rows[0])]
    lines += [" | ".join(cell(value) for value in row.values()) for row in rows]
    peer = f"; {stored['peer']}" if "peer" in stored else ""
    return "\n".join([*(f"| {line} |" for line in lines), "", f"*{place(stored)}{peer}.*"])


def beside(*names: str) -> str:
    """Results of one row each beside each other, with what was measured down the side."""
    found = [json.loads((RESULTS / f"{name}.json").read_text()) for name in names]
    rows = [stored["rows"][0] for stored in found]
    labels = list(dict.fromkeys(label for row in rows for label in row))
    lines = [" | ".join(["", *(str(row["device"]) for row in rows)]), " | ".join("---" for _ in [*rows, 0])]
    for label in (label for label in labels if label != "device"):
        lines.append(" | ".join([label, *(cell(row.get(label, "-")) for row in rows)]))
    where = [f"{row['device']}: {place(stored)}" for row, stored in zip(rows, found, strict=True)]
    return "\n".join([*(f"| {line} |" for line in lines), "", f"*{'; '.join(where)}.*"])


def place(stored: dict) -> str:
    """Machine and date."""
    machine = stored["machine"]
    where = f"{machine['cores']} cores of {machine['processor']}, {stored['date']}"
    return f"{stored['gpu']}, {where}" if "gpu" in stored else where


def rows(name: str) -> list[dict]:
    """The stored rows of one benchmark."""
    return json.loads((RESULTS / f"{name}.json").read_text())["rows"]


def headline() -> str:
    """The figures of the README: one of each kind, with its machine."""
    kernel = next(
        row for row in rows("gpu_kernels") if (row["dtype"], row["D"], row["mask"]) == ("float16", 128, "causal")
    )
    host = next(row for row in rows("gpu_host") if row["budget"] == "1GiB")
    cpu = next(row for row in rows("peers") if (row["dtype"], row["D"], row["N"]) == ("float32", 64, 32768))
    saved, killed = rows("durability_cuda")[0], rows("durable")
    lines = [
        ("", "this library", "beside"),
        (
            f"GPU, {kernel['N']:,} causal tokens, {kernel['dtype']}, D = {kernel['D']}",
            f"{kernel['TFLOP/s']:.0f} TFLOP/s",
            f"FlashAttention in PyTorch: {kernel['peer TFLOP/s']:.0f} TFLOP/s",
        ),
        (
            f"{host['N']:,} tokens from the memory of the host through 1 GiB of a GPU",
            f"{host['s']:.2f} s",
            f"everything on the GPU: {host['kernel s']:.2f} s",
        ),
        (
            f"CPU, two cores, {cpu['N']:,} tokens, {cpu['dtype']}, D = {cpu['D']}",
            f"{cpu['ours GFLOP/s']:.0f} GFLOP/s",
            f"PyTorch: {cpu['torch GFLOP/s']:.0f} GFLOP/s",
        ),
        (
            "A job that commits its progress",
            f"{saved['durable s']:.2f} s",
            f"without commits: {saved['not durable s']:.2f} s",
        ),
        (
            "Jobs killed or paused at random, then resumed", f"{sum(row['times'] for row in killed[:3]):,} times",
            f"outputs with a wrong byte: {sum(row['wrong'] for row in killed[:3])}",
        ),
    ]  # fmt: skip
    return "\n".join(f"| {' | '.join(line)} |" for line in [lines[0], ("---",) * 3, *lines[1:]])


def many_gpus() -> str:
    """The speed-up by the number of GPUs, for the README."""
    if not (path := RESULTS / "many_scaling_cuda.json").exists():
        return NOT_ON_GPUS
    stored, cases = json.loads(path.read_text()), {}
    for row in stored["rows"]:
        case = {name: row[name] for name in ("N", "D", "mask", "how")}
        if row["devices"] > 1:
            cases.setdefault(tuple(case.values()), case)[f"speed-up, {row['devices']} GPUs"] = row["speed-up"]
    return markdown({**stored, "rows": list(cases.values())}) if cases else NOT_ON_GPUS


def many_gpus_in_detail() -> str:
    """All tables that ``gpu_many.py`` has stored for GPUs."""
    names = (f"many_{part}_cuda" for part in ("scaling", "sharing", "long"))
    return "\n\n".join(table(name) for name in names if (RESULTS / f"{name}.json").exists()) or NOT_ON_GPUS


def plan() -> str:
    return f"```text\n{(RESULTS / 'plan.txt').read_text().rstrip()}\n```"


def render(text: str) -> str:
    def part(match: re.Match[str]) -> str:
        name = match[1]
        pairs = {"billion": ("billion_cpu", "billion_cuda"), "durability": ("durability_cpu", "durability_cuda")}
        whole = {"plan": plan, "headline": headline, "many_gpus": many_gpus, "many_gpus_in_detail": many_gpus_in_detail}
        body = whole[name]() if name in whole else beside(*pairs[name]) if name in pairs else table(name)
        return f"<!-- generated:{name} -->\n{body}\n<!-- /generated -->"

    return PART.sub(part, text)


def main() -> int:
    before = {page: page.read_text() for page in PAGES}
    after = {page: render(text) for page, text in before.items()}
    if "--check" in sys.argv[1:]:
        return int(before != after)
    for page, text in after.items():
        page.write_text(text)
    return 0


if __name__ == "__main__":
    sys.exit(main())
