"""Durable jobs: progress is committed beside the output, and a later run resumes from the last commit.

Start reading at ``running.run_durable``; ``docs/design/durability.md`` lists what each point of failure leaves.
"""

from .ending import remove_remains
from .finding import Depth, Finder
from .finished import read_call
from .folder import JobFolder, Listing
from .inputs import KnownInput, describe_inputs, named_inputs, read_inputs
from .job_record import JobRecord
from .lanes import Ended
from .opening import require_job, stored_request
from .running import run_durable
from .saved import Place, SavedJob, SavedLane
from .setup import OutputSpec, Setup, Share
from .status import JobStatus, finished_status, require_finished, status
from .stop import Stop, stopped_by
from .together import run_together
from .watch import InputWatch
