"""The demonstration: a real electrocardiogram denoised by exact attention over all pairs of its windows, in a few MiB.

>>> print(run_demo("."))                                              # doctest: +SKIP
"""

from .brain import load_brain
from .recording import load_recording
from .report import DemoReport, MemoryReport, SignalReport
from .run import run_demo
from .showing import show_or_save

__all__ = ["DemoReport", "MemoryReport", "SignalReport", "load_brain", "load_recording", "run_demo", "show_or_save"]
