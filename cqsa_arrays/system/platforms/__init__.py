"""The code that differs between operating systems. Other code calls ``host``, which is the module of this system.

``linux``, ``posix`` and ``windows`` offer the same names, which ``posix`` documents. What a system lacks is reported
as missing, by None or False, and callers do without it. Nothing here imports NumPy.

``CQSA_PLATFORM=posix`` selects that module on Linux, where it can be tested.
"""

import os
import sys

if sys.platform == "win32":
    from . import windows as host
elif sys.platform == "linux" and os.environ.get("CQSA_PLATFORM") != "posix":
    from . import linux as host
else:
    from . import posix as host  # type: ignore[no-redef]

__all__ = ["host"]
