"""The engine runs a plan: loads inputs, keeps partial states, passes on finished rows. Start at ``executor.run``."""

from ..storage.sources.inputs import Inputs
from .allocation import is_gpu_available, make_ready
from .executor import RunReport, run
from .lanes import run_lanes
from .progress import Progress, ProgressBar, Silent, progress_of_call
from .results import OutputResults
