"""Planning: choose how to run a problem within its memory budget. Pure arithmetic, no I/O."""

from .candidates import DEVICE_PART_S, HOST_PART_S, Candidate
from .choose import COVERS, adopt_plan, choices_of, choose, expected_s, rivals, same_for
from .durability import durability, state_rows
from .gpu_rates import estimated_on, gpu_pair_s, kernel_of, rate_source, visible_pair_s
from .groups import Group
from .lane_division import LANES_OF_WORKER, MAX_LANES, lanes_of, lanes_read_bytes, longest_lane, shared_rows
from .machine import Machine, Rates
from .operands import INPUTS, MASKS, Operand, Result
from .plan import Budget, Plan
from .problem import Problem
from .reads import READS
from .sizes import DISK, HOST, MEMORY, Buffer
from .threads import fit_threads
