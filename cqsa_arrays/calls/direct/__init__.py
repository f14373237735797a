"""Direct calls: attention of arrays in memory goes straight to the kernel if it fits its budget as a whole.

They compute the plan of ``planner.whole`` without building it. They word no error and decline whatever is in doubt: the
general path then checks the call, and gives the same bits.
"""

from .entry import run_directly, run_request_directly

__all__ = ["run_directly", "run_request_directly"]
