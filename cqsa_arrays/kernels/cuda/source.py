"""The source text of a CUDA kernel with its headers inlined, as NVRTC gets it.

NVRTC then needs no include path, and a cache keyed by the text notices a change in any header.
"""

from __future__ import annotations

import re
from pathlib import Path

CSRC = Path(__file__).with_name("csrc")
_INCLUDE = re.compile(r'\s*#include "([^"]+)"\s*')
_ONCE = re.compile(r"\s*#pragma once\s*")


def flattened(path: str | Path) -> str:
    """Return the text of a file, with each header inserted at its first ``#include``.

    Files are looked for in ``CSRC``, headers first beside the file that includes them. ``#line`` directives make the
    compiler's messages refer to the original files and lines.
    """
    return "\n".join(_lines(CSRC / path, set())) + "\n"


def _lines(path: Path, included: set[str]) -> list[str]:
    """Return the lines of ``path``; headers that it includes are added to ``included``."""
    lines = [f'#line 1 "{path.name}"']
    for number, line in enumerate(path.read_text(encoding="utf-8").splitlines(), start=1):
        include = _INCLUDE.fullmatch(line)
        if include and include[1] not in included:
            included.add(include[1])
            header = path.parent / include[1]
            if not header.exists():
                header = CSRC / include[1]
            lines += [*_lines(header, included), f'#line {number + 1} "{path.name}"']
        elif include or _ONCE.fullmatch(line):
            lines.append("")  # keeps the line numbers
        else:
            lines.append(line)
    return lines
