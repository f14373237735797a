"""Common foundations: buffers, threads, devices, compiled code, errors and units. Independent of attention."""

import time

# Sources that change later may differ from the modules of this process.
IMPORTED_NS = time.time_ns()
