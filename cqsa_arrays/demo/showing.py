"""Show the picture of an example, also on a machine without a screen."""

from __future__ import annotations

import os

from ..system.disks import absolute_path

# Matplotlib falls back to "agg" if it finds no screen.
_FILE_BACKENDS = ("agg", "cairo", "pdf", "pgf", "ps", "svg", "template")


def show_or_save(path: str | os.PathLike[str]) -> None:
    """Show Matplotlib's current figure. Without a screen or a notebook, save it instead, and print where.

    .. versionadded:: 0.7.0

    Parameters
    ----------
    path : str or path-like
        The file for the picture, such as "picture.png". An existing file is replaced.

    Raises
    ------
    ImportError
        If Matplotlib is not installed.
    """
    import matplotlib.pyplot as plt

    if plt.get_backend().lower() not in _FILE_BACKENDS:
        plt.show()
        return
    plt.savefig(path, dpi=130)
    print(f"There is no screen, so the picture is saved as {absolute_path(path)}")
