"""Common foundations: buffers, threads, devices, compiled code, errors and units. Independent of attention."""

import time

# When the package was imported. A source file that changes later may differ from the module that this process runs.
IMPORTED_NS = time.time_ns()
