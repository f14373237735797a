"""Groups of options that several subcommands share: resources, division of the work, time limits and files."""

from __future__ import annotations

from ..system.gpu_models import MODELS
from .input_options import listed
from .suggesting import Parser
from .values import COVER, DEPTH, DEVICE, KERNEL, NAMED, PLACE, READS, SIZE, TIME, WHETHER, WHOLE, Kind


def add_resources(parser: Parser, *, models: bool = False) -> None:
    """Memory, devices and threads that the run may use; ``models`` allows GPU models that this machine lacks."""
    devices: tuple[str, ...] = ("auto", *DEVICE.words)
    text = "auto (a GPU if it pays), cpu, cuda:1, cuda:0,cuda:1, cuda (all equal GPUs)"
    if models:
        devices += tuple(f"cuda:{key}" for key in MODELS)
        text += ", or a model that this machine lacks: cuda:h200, cuda:a100, ..."
    add = parser.add_option
    add("--memory", SIZE, "memory budget, such as 512MiB or 1G", "half of the device's memory")
    add("--device", DEVICE._replace(words=devices), text, default="auto")
    add("--host-memory", SIZE, "budget for host memory", "half of it if a GPU computes")
    add("--scratch", Kind("DIR"), "directory for partial results that do not fit in memory", "that of OUT.h5")
    add("--threads", WHOLE, "number of threads", "one for each processor, or as many as fit the budget")
    add(
        "--reads", READS, "how to read contiguous data sets: mapped, positioned, or auto, which maps local files unless"
        " the job is bound by reading", default="auto",
    )  # fmt: skip


def add_division(parser: Parser) -> None:
    """How the work is divided and saved."""
    add = parser.add_option
    add("--cover", COVER, f"how to divide the work: {listed(COVER.words)}", default="auto")
    text = "kernel of the CPU: vector, numba (plain loops in float64) or auto (vector if it works)"
    add("--kernel", KERNEL, text, default="auto")
    add("--chunks", WHOLE, "number of chunks of the CQS cover", "chosen by the planner")
    add("--lanes", WHOLE, "number of independent shares of the work, for several processes", "1, or that of the job")
    text = "of the lanes of a GPU's job, so many are for processors: cqsa lane --device cpu"
    add("--cpu-lanes", WHOLE, text, default=0)
    text = "number of processes that will share the work: four lanes for each, unless --lanes is given"
    add("--workers", WHOLE, text, "1")
    add("--checkpoint", TIME, "time between commits, such as 10min", "chosen by the planner", dest="checkpoint_s")


def add_run(parser: Parser) -> None:
    """The time limit of a run, and what it reports."""
    add = parser.add_option
    add("--max-time", TIME, "commit and stop after this time, such as 90s or 8h", "no limit", dest="max_time_s")
    parser.add_flag("--quiet", "print neither progress nor a summary")
    add("--trace", Kind("FILE.json"), "write a timeline of the run, for Perfetto, Chrome or cqsa plot", "none")


def add_moved_inputs(parser: Parser) -> None:
    """Where the inputs of an output or job are now, and how they are checked."""
    add = parser.add_option
    for name in ("q", "k", "v", "bias"):
        add(
            f"--{name}", PLACE, f"where {name} is now", "the same place relative to OUT.h5, or the path given to attend"
        )
    text = "where an array of the mask is now; repeat it for several, in their order"
    add("--mask", PLACE, text, "as for --q", action="append")
    text = "where another input is now, by its name in the plan; may be repeated"
    add("--input", NAMED, text, "as for --q", dest="inputs", action="append")
    add_check_inputs(parser, "how to check that the inputs are unchanged")


def add_check_inputs(parser: Parser, purpose: str) -> None:
    """How much of the inputs is hashed."""
    text = f"{purpose}: sampled (hash 64 blocks of 16 tokens) or full (hash everything)"
    parser.add_option("--check-inputs", DEPTH, text, default="sampled")


def add_files(parser: Parser, *, links: bool = False) -> None:
    """How files are opened. ``links`` adds --follow-links."""
    if links:
        parser.add_flag("--follow-links", "follow external links to files outside the folder of the input")
    text = "lock HDF5 files while they are open: on, off (for disks without locks) or best-effort"
    parser.add_option("--locking", WHETHER, text, "HDF5 decides")
