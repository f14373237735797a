"""Exact covers: they divide attention into independent tasks, with each visible (query, key) pair in exactly one."""

from .base import Cover, Step, Task
from .cqs import CqsCover
from .difference import difference_set, perfect_order, perfect_sizes, set_size
from .rectangular import RectangularCover
