"""Sphinx: ``python -m sphinx -W -n docs site`` builds the documentation, without a network."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import latex2mathml.converter
import numpy as np
from docutils import nodes
from sphinx.application import Sphinx
from sphinx.writers.html5 import HTML5Translator

import cqsa_arrays.masks
from cqsa_arrays.plotting.cover import draw_cover
from cqsa_arrays.plotting.lanes import draw_lanes
from cqsa_arrays.plotting.masks import draw_biases, draw_masks
from cqsa_arrays.plotting.timeline import plot_file

# What the titles of the pictures of masks mean.
MASKS = {
    **vars(cqsa_arrays.masks),
    "ids": np.repeat([0, 1, 2], [9, 14, 9]),
    "random": np.random.default_rng(3).random((8, 8)) < 0.4,
    "strided": np.subtract.outer(range(8), range(8)) % 3 == 0,
}

project = "cqsa_arrays"
author = "the cqsa_arrays developers"
copyright = f"2026, {author}"
version = release = cqsa_arrays.__version__

HERE = Path(__file__).parent
(HERE / "_generated").mkdir(exist_ok=True)
draw_cover(HERE / "_generated" / "causal.svg", mask=cqsa_arrays.causal())
draw_cover(HERE / "_generated" / "window.svg", mask=cqsa_arrays.window(1, 1))
draw_lanes(HERE / "_generated" / "lanes.svg")
for name, masks in {
    "diagonals": ("causal()", "causal(offset=-8)", "window(7, 0)", "window(4, 4)"),
    "sequences": ("lengths(20)", "lengths(20, queries=24)", "segments(ids)", "segments(ids) & causal()"),
    "patterns": ("window(3, 3) | global_tokens(4)", "block_sparse(random, 4)", "block_sparse(strided, 4)"),
}.items():
    draw_masks(HERE / "_generated" / f"{name}.svg", {text: eval(text, MASKS) for text in masks})
draw_biases(
    HERE / "_generated" / "biases.svg",
    {
        "alibi(0.5)": cqsa_arrays.alibi(0.5),
        "alibi(0.5, offset=-8)": cqsa_arrays.alibi(0.5, offset=-8),
        "relative_bias(table)": cqsa_arrays.relative_bias(np.random.default_rng(1).random(9)),
    },
)
BILLION = "plan --tokens 1e9 --dtype float16 --causal --device cuda:rtx4090 --memory 20GiB --host-memory 12GiB --json"
for cover in ("cqs", "rectangular"):
    plan_file = HERE / "_generated" / f"billion_{cover}.json"
    command = [sys.executable, "-m", "cqsa_arrays", *BILLION.split(), "--cover", cover]
    plan_file.write_bytes(subprocess.check_output(command))
    plot_file(plan_file, plan_file.with_suffix(".png"))

sys.path.append(str(HERE))

extensions = [
    "api_pages",
    "myst_parser",
    "numpydoc",
    "sphinx.ext.autodoc",
    "sphinx.ext.autosummary",
    "sphinx.ext.viewcode",
    "sphinx_copybutton",
    "sphinx_design",
    "sphinx_gallery.gen_gallery",
    "sphinxcontrib.programoutput",
]
exclude_patterns = ["gallery/GALLERY_HEADER.rst", "sg_execution_times.rst", "gallery/sg_execution_times.rst"]
myst_enable_extensions = ["colon_fence", "deflist", "dollarmath"]
myst_heading_anchors = 3

html_theme = "pydata_sphinx_theme"
html_math_renderer = "mathml"
html_title = "cqsa_arrays"
html_static_path = ["_static"]
html_css_files = ["site.css"]
html_show_sourcelink = False
# One sidebar at most, so that lines of code fit.
html_sidebars = {page.stem: [] for page in HERE.glob("*.md")} | {"reference/*": []}
html_theme_options = {
    "navigation_with_keys": False,
    "show_toc_level": 2,
    "navbar_align": "left",
    "header_links_before_dropdown": 7,
    "secondary_sidebar_items": {"*": ["page-toc"], "reference/*": ["page-toc"]},
}

toc_object_entries_show_parents = "hide"
default_role = "autolink"  # `attention` in a docstring links to that function
autosummary_generate = False  # api_pages.py writes the pages
autodoc_typehints = "none"
autodoc_member_order = "bysource"
numpydoc_show_class_members = False
nitpick_ignore_regex = [("py:.*", r"(np|numpy|cupy|h5py|os|collections)\..*")]
copybutton_prompt_text = "$ "
programoutput_prompt_template = "$ {command}\n{output}"
os.environ["COLUMNS"] = "100"  # the width of the commands' help

sphinx_gallery_conf = {
    "examples_dirs": ["../examples"],
    "gallery_dirs": ["gallery"],
    "filename_pattern": r"\.py$",
    "backreferences_dir": "gallery/backreferences",  # the directive "minigallery" warns without this folder
    "download_all_examples": False,
    "show_memory": False,
    "min_reported_time": 1e9,
    "abort_on_example_error": True,
    "reset_modules": ("matplotlib", "gallery_figures.keep_figures_open"),
    "reset_modules_order": "both",
}


def _mathml(self: HTML5Translator, node: nodes.math | nodes.math_block) -> None:
    """Formulas as MathML, which browsers show without any script."""
    display = "block" if isinstance(node, nodes.math_block) else "inline"
    self.body.append(latex2mathml.converter.convert(node.astext(), display=display))
    raise nodes.SkipNode


def _group_gallery(app: Sphinx, page: str, source: list[str]) -> None:
    """Show only the gallery's header, which has the examples in groups. Sphinx-Gallery would list them all again."""
    if page == "gallery/index":
        source[0] = (HERE.parent / "examples" / "GALLERY_HEADER.rst").read_text(encoding="utf-8")


def setup(app: Sphinx) -> None:
    """Register the writer of formulas, and the gallery's front page."""
    app.connect("source-read", _group_gallery)
    app.add_html_math_renderer("mathml", (_mathml, None), (_mathml, None))
