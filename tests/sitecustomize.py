"""Python imports this at start if tests/ is on PYTHONPATH: children of a process with mock GPUs have them too."""

import os

if os.environ.get("MOCK_GPUS"):
    from support.mock_cuda.linking import install

    install()
