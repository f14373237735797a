"""Durable jobs: progress is committed beside the output, and a later run resumes from the last commit.

Start reading at ``running.run_durable``; ``docs/design/durability.md`` lists what each point of failure leaves.
"""

from .opening import require_job, stored_request
from .provenance.finder import Depth, Finder
from .provenance.finished import read_call
from .provenance.inputs import KnownInput, describe_inputs, named_inputs, read_inputs
from .provenance.unused_places import refuse_unused_places, refuse_unused_places_in_output
from .provenance.watch import InputWatch
from .records.folder import JobFolder, Listing
from .records.job_record import JobRecord
from .running import run_durable
from .saved import Place, SavedJob, SavedLane
from .setup import OutputSpec, Setup, Share
from .status import JobStatus, finished_status, require_finished, status
from .workers.free_lanes import Ended
from .workers.stop import Stop, stopped_by
from .workers.together import run_together
