"""Keep the examples from saving their figures in the gallery, which has no screen but collects the figures itself."""

import cqsa_arrays.demo
from cqsa_arrays.demo import show_or_save


def keep_figures_open(gallery_conf: object, file_name: str | None, when: str) -> None:
    """Sphinx-Gallery calls this "before" and "after" each example. The reference needs the real function."""
    is_example_next = when == "before" and file_name is not None
    cqsa_arrays.demo.show_or_save = (lambda path: None) if is_example_next else show_or_save
