"""Options that several commands share: resources, stopping and resuming, workers, file access and printing."""

from __future__ import annotations

from ..system.gpu_models import MODELS
from . import values
from .groups import Option, OptionGroup, SingleValue, flag, option
from .values import Kind

# ---- memory and devices

DEVICES = ("auto", *values.DEVICE.words)
GPU_MODELS = tuple(f"cuda:{key}" for key in MODELS)


def memory(default_text: str, **settings: object) -> Option:
    """Return the option --memory."""
    text = "limit for the buffers on the device that computes, such as 512MiB or 4G; Python itself needs more"
    return option(OptionGroup.RESOURCES, "--memory", values.SIZE, text, default_text, **settings)


def device(default_text: str, words: tuple[str, ...] = DEVICES, **settings: object) -> Option:
    """Return the option --device, with ``words`` as its usual values."""
    text = "where to compute: cpu, one GPU such as cuda:1, a list such as cuda:0,cuda:1, or cuda for all identical GPUs"
    return option(OptionGroup.RESOURCES, "--device", Kind("DEVICE", words=words), text, default_text, **settings)


def resources(devices: tuple[str, ...] = DEVICES) -> tuple[Option, ...]:
    """Return the options for the resources of a new job. ``devices`` are the usual values of --device."""
    return (
        memory("half of the RAM, or half of the GPU's memory"),
        device("auto, which uses a GPU if there is one and the job is large enough", devices, default="auto"),
        option(
            OptionGroup.RESOURCES, "--host-memory", values.SIZE,
            "limit for buffers in RAM while a GPU computes, such as 8G", "half of the RAM",
        ),
        option(
            OptionGroup.RESOURCES, "--threads", values.WHOLE, "number of CPU threads",
            "one per processor, or as many as fit the budget",
        ),
        option(
            OptionGroup.RESOURCES, "--scratch", Kind("DIR"),
            "directory for partial results and sorted points that do not fit in memory, and for decoded chunks of"
            " inputs; a job commits its progress there, so the directory must last until the job is finished",
            "the directory of the output file",
        ),
    )  # fmt: skip


NO_VERIFY = flag(
    OptionGroup.RESOURCES, "--no-verify", "do not check a sample of a GPU's finished result against the CPU",
    dest="verify", action="store_false",
)  # fmt: skip

# ---- stopping and resuming

MAX_TIME = option(
    OptionGroup.JOB,
    "--max-time",
    values.TIME,
    "save the progress and stop after this time, such as 90s or 8h",
    "no limit",
)
CHECKPOINT = option(
    OptionGroup.JOB, "--checkpoint", values.TIME, "save the progress at this interval, such as 10min",
    "chosen so that saving takes at most 3 percent of the time",
)  # fmt: skip
RESTART = flag(OptionGroup.JOB, "--restart", "discard an unfinished job with the same output file, and start over")

# ---- several processes

WORKERS = (
    option(
        OptionGroup.WORKERS, "--workers", values.WHOLE,
        "number of processes that will share the job; unless --lanes is given, the job gets 4 lanes per process", "1",
    ),
    option(
        OptionGroup.WORKERS, "--lanes", values.WHOLE,
        "split the job into N independent parts, called lanes; a process computes one lane at a time",
        "1; an unfinished job keeps its number",
    ),
    option(
        OptionGroup.WORKERS, "--cpu-lanes", values.WHOLE,
        'reserve the last N lanes of a GPU job for CPUs, which run "cqsa lane OUT.h5 --device cpu"', default=0,
    ),
)  # fmt: skip
PREPARE = flag(
    OptionGroup.WORKERS, "--prepare", 'create the job but compute nothing; each process then runs "cqsa resume OUT.h5"'
)

# ---- inputs that have moved

_OLD_PLACE = "its old path relative to OUT.h5, or else its original path"
MOVED_INPUTS = (
    option(OptionGroup.MOVED, "--q", values.PLACE, "new location of the query array", _OLD_PLACE),
    option(OptionGroup.MOVED, "--k", values.PLACE, "new location of the key array", "as for --q"),
    option(OptionGroup.MOVED, "--v", values.PLACE, "new location of the value array", "as for --q"),
    option(
        OptionGroup.MOVED, "--bias", values.PLACE, "new location of the bias array", "as for --q", action=SingleValue,
    ),
    option(
        OptionGroup.MOVED, "--mask", values.PLACE,
        "new location of the mask array; if the mask has several arrays, repeat the option in their original order",
        "as for --q", action="append",
    ),
    option(
        OptionGroup.MOVED, "--input", values.NAMED,
        "new location of any other input, by its name, such as grad_output; may be repeated", "as for --q",
        dest="inputs", action="append",
    ),
)  # fmt: skip

# ---- advanced

DIVISION = (
    option(
        OptionGroup.ADVANCED, "--cover", values.COVER,
        "how the query-key pairs are divided into tasks: cqs (cyclic quorum sets), rectangular (tiles of queries and"
        " keys), or auto to let the planner choose", default="auto",
    ),
    option(
        OptionGroup.ADVANCED, "--chunks", values.WHOLE, "number of chunks into which the cqs cover splits the tokens",
        "chosen to fit the memory budget",
    ),
    option(
        OptionGroup.ADVANCED, "--kernel", values.KERNEL,
        "CPU kernel: vector (fast) or numba (plain float64 loops, for checking); auto uses vector unless it fails its"
        " self-test", default="auto",
    ),
)  # fmt: skip
READS = option(
    OptionGroup.ADVANCED, "--reads", values.READS,
    "how contiguous arrays are read: mapped (through a memory map) or positioned (with read calls); auto maps local"
    " files unless reading limits the speed of the job", default="auto",
)  # fmt: skip
CHECK_INPUTS = option(
    OptionGroup.ADVANCED, "--check-inputs", values.DEPTH,
    "how much of each input is hashed to detect that it has changed: sampled (64 blocks of 16 tokens; a new job"
    " hashes all if that is cheap), full, or trust (like sampled, but a job accepts files with new modification times)",
    default="sampled",
)  # fmt: skip
FOLLOW_LINKS = flag(
    OptionGroup.ADVANCED,
    "--follow-links",
    "follow HDF5 external links even if they lead out of the input file's directory",
)
LOCKING = option(
    OptionGroup.ADVANCED, "--locking", values.WHETHER,
    "HDF5 file locking: on, off (if locks hang) or best-effort", "on if the disk has locks",
)  # fmt: skip

# ---- printing

QUIET = flag(OptionGroup.PRINTING, "--quiet", "print no progress and no summary of the job")
JSON = flag(
    OptionGroup.PRINTING, "--json", "print the result as one JSON object; an error still goes to standard error"
)
TRACE = option(
    OptionGroup.PRINTING, "--trace", Kind("FILE.json"),
    'write a timeline of the run, which "cqsa plot" or Perfetto can show', "no timeline",
)  # fmt: skip
HELP = flag(OptionGroup.PRINTING, "-h --help", "show this help and exit", action="help")
