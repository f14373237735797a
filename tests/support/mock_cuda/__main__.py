"""Run a script or a module on mock GPUs."""

import argparse
import runpy
import sys
from pathlib import Path

from support.mock_cuda import enable

parser = argparse.ArgumentParser(prog="python -m support.mock_cuda", description=__doc__)
parser.add_argument("--gpus", default="90,90", help="the compute capability of each device (default: %(default)s)")
parser.add_argument("-m", dest="is_module", action="store_true", help="the program is a module")
parser.add_argument("program")
parser.add_argument("arguments", nargs=argparse.REMAINDER)
options = parser.parse_args()

enable(options.gpus)
sys.argv = [options.program, *options.arguments]
if options.is_module:
    runpy.run_module(options.program, run_name="__main__", alter_sys=True)
else:
    sys.path.insert(0, str(Path(options.program).resolve().parent))
    runpy.run_path(options.program, run_name="__main__")
