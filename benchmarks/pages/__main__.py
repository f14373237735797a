"""Write the tables and plots of README.md and docs/benchmarks.md from the stored benchmark results.

python -m benchmarks.pages           rewrite the generated tables, and draw the plots
python -m benchmarks.pages --check   exit with 1 if the tables differ from the stored results
"""

from __future__ import annotations

import argparse
import re
import sys
from functools import partial

from benchmarks.pages import check_tables, cpu_tables, file_tables, gpu_tables, point_tables, summary
from benchmarks.pages.markup import caption, stored_table
from benchmarks.pages.stored import ROOT, load

PAGES = (ROOT / "README.md", ROOT / "docs" / "benchmarks.md")
FIGURES = ROOT / "docs" / "figures"
PART = re.compile(r"<!-- generated:(\w+) -->\n.*?<!-- /generated -->", re.DOTALL)
# A part with any other name shows the stored result of that name.
PARTS = {
    "setup": summary.setup,
    "estimates": summary.estimates,
    "headline": summary.headline,
    "large_calls": cpu_tables.large_calls,
    "small_calls": cpu_tables.small_calls,
    "drawn_calls": cpu_tables.drawn_calls,
    "masks_and_scores": cpu_tables.masks_and_scores,
    "skipping_beside_trees": cpu_tables.skipping_beside_trees,
    "adaptive_kernels": cpu_tables.adaptive_kernels,
    "skipping_beside_all_pairs": cpu_tables.skipping_beside_all_pairs,
    "kernel_matrix": cpu_tables.kernel_matrix,
    "grids": cpu_tables.grids,
    "operations": cpu_tables.operations,
    "neighbours": point_tables.neighbours,
    "neighbour_jobs": partial(point_tables.jobs, "neighbours_job", "neighbours_large"),
    "scattered_jobs": partial(point_tables.jobs, "scattered", "scattered_large", "scattered_killed"),
    "checking": check_tables.beside_numpy,
    "verify_jobs": check_tables.beside_jobs,
    "numba_kernel": check_tables.numba_kernel,
    "billion": file_tables.billion,
    "file_rates": file_tables.rates,
    "memory_maps": file_tables.memory_maps,
    "default_chunks": file_tables.default_chunks,
    "drawn_jobs": file_tables.drawn_jobs,
    "many_files": file_tables.many_files,
    "durable_jobs": file_tables.durable_jobs,
    "covers": file_tables.covers,
    "faults": file_tables.faults,
    "gpu_billion": gpu_tables.billion,
    "gpu_dense_job": gpu_tables.dense_job,
    "gpu_whole_calls": gpu_tables.whole_calls,
    "many_gpus": gpu_tables.many_gpus,
    "memory_caption": partial(caption, "memory"),
}


def render(text: str) -> str:
    def part(match: re.Match[str]) -> str:
        name = match[1]
        body = PARTS[name]() if name in PARTS else stored_table(name)
        return f"<!-- generated:{name} -->\n{body}\n<!-- /generated -->"

    return PART.sub(part, text)


def draw_plots() -> None:
    from benchmarks.pages import plots  # needs Matplotlib, which the check does not

    plots.draw_memory(FIGURES / "memory.svg", load("memory"))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--check", action="store_true")
    arguments = parser.parse_args()
    before = {page: page.read_text(encoding="utf-8") for page in PAGES}
    after = {page: render(text) for page, text in before.items()}
    if arguments.check:
        return int(before != after)
    for page, text in after.items():
        page.write_text(text, encoding="utf-8")
    draw_plots()
    return 0


if __name__ == "__main__":
    sys.exit(main())
