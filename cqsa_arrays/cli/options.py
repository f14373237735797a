"""The options of each command.

The ``dest`` of each option is the name of the Python argument that it sets. Error messages find the option by it.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

from ..operations import Command, collect
from ..system.wording import joined_words
from . import input_options as inputs
from . import run_options as run
from . import values
from .groups import Option, OptionGroup, flag, option, positional
from .values import Kind

SHELLS = ("bash", "zsh", "fish")
OPERATIONS: dict[str, Command] = {command.name: command for command in collect("command", "COMMANDS")}


@dataclass(frozen=True, slots=True)
class CommandOptions:
    """The ``options`` of a command, and the input ``arrays`` that it requires.

    The command does not accept the ``omitted`` options, but its parsed arguments get their defaults.
    """

    options: tuple[Option, ...]
    arrays: tuple[str, ...] = ()
    omitted: tuple[Option, ...] = ()


def _computing(
    out: Option, others: tuple[Option, ...], arrays: tuple[str, ...] = ("q", "k", "v"), omitted: tuple[Option, ...] = ()
) -> CommandOptions:
    """Return the options of a command that describes a computation on ``arrays``, with ``others`` added."""
    options = (
        inputs.input_file(arrays),
        out,
        *map(inputs.input_array, arrays),
        inputs.LAYOUT,
        inputs.DTYPE,
        *inputs.MASKS,
        *inputs.GRIDS,
        *inputs.SCORES,
        *others,
        run.READS,
        inputs.AS_MATCHED,
        run.FOLLOW_LINKS,
        run.LOCKING,
        run.JSON,
    )
    return CommandOptions(tuple(entry for entry in options if entry not in omitted), arrays, omitted)


def _operation(command: Command) -> CommandOptions:
    own = tuple(_own_option(name, settings) for name, settings in command.options.items())
    plan = flag(
        OptionGroup.OWN, "--plan", "print the plan (memory and expected time) and compute nothing", dest="dry_run"
    )
    omitted = tuple(entry for word in command.lacks for entry in inputs.LACKING[word])
    return _computing(_OUT, (*own, plan, *_NEW_JOB), command.arrays, omitted)


def _own_option(name: str, settings: Mapping[str, Any]) -> Option:
    """Return the option for an entry of ``Command.options``."""
    keywords = dict(settings)
    words = keywords.pop("words", ())
    if "type" in keywords:  # the name of a Kind, in lower case
        keywords["type"] = getattr(values, keywords["type"].upper()).convert
    return Option(OptionGroup.OWN, (name,), keywords, words)


_OUT = inputs.output_file(required=True)
_PLANNED_OUT = inputs.output_file(default="out.h5")
_JOB = positional("out", "OUT.h5", "output file of the job")

_NEW_JOB = (
    inputs.OVERWRITE, *run.resources(), run.NO_VERIFY, run.MAX_TIME, run.CHECKPOINT, run.RESTART, *run.WORKERS,
    run.PREPARE, *run.DIVISION, run.CHECK_INPUTS, run.QUIET, run.TRACE,
)  # fmt: skip
_PLAN = (
    *inputs.shapes("those of the input file"), *run.resources(run.DEVICES + run.GPU_MODELS), run.CHECKPOINT,
    *run.WORKERS, *run.DIVISION,
)  # fmt: skip

_UNFINISHED_JOB = (
    run.device("the device of the job", values.DEVICE.words), run.MAX_TIME,
    *run.MOVED_INPUTS, run.CHECK_INPUTS, inputs.AS_MATCHED, run.LOCKING, run.QUIET, run.TRACE, run.JSON,
)  # fmt: skip
_RESUME_MEMORY = run.memory("the budget of the job; with --device, half of the RAM or of the GPU's memory")
_LANE_MEMORY = run.memory("the budget of the job")
_LANE = option(OptionGroup.OWN, "--lane", values.WHOLE, "compute lane N, counted from 0", "the first free lane")

# --tasks and --time are the names of --workers and --max-time in SLURM's terms.
_SUBMIT = (
    _JOB,
    flag(OptionGroup.OWN, "--slurm", "write a SLURM job array (required)", required=True),
    option(
        OptionGroup.OWN, "--workers --tasks", values.WHOLE, "number of tasks in the job array; each runs one process",
        required=True, dest="tasks",
    ),
    option(
        OptionGroup.OWN, "--max-time --time", values.TIME_LIMIT,
        "time limit of each task, such as 8h, 08:00:00 or 1-00:00:00, and at least 10min; a bare number is seconds;"
        " shortly before the limit, the task saves its progress and is requeued",
        "the limit that SLURM sets", dest="time_s",
    ),
    option(
        OptionGroup.OWN, "--cpus", values.WHOLE, "number of CPUs to request for each task",
        "the --threads of the job, or else the processors of this machine",
    ),
    option(
        OptionGroup.OWN, "--sbatch", Kind("OPTION"),
        "pass an option to sbatch, such as --sbatch=--partition=long; may be repeated", "none",
        dest="directives", action="append", default=[],
    ),
    flag(OptionGroup.OWN, "--go", "submit the script with sbatch after writing it"),
)  # fmt: skip

_STATUS = (_JOB, flag(OptionGroup.OWN, "--watch", "update the status every 3 s until the job is finished"), run.JSON)

_SAMPLE = (
    option(OptionGroup.OWN, "--seed", values.WHOLE, "seed of the random choice of rows", default=0),
    option(
        OptionGroup.OWN, "--tolerance", values.TOLERANCE,
        "largest relative error that passes, in the Frobenius norm, such as 1e-5", "depends on the dtype",
    ),
)  # fmt: skip
_VERIFY = (
    positional("path", "OUT.h5", "output file of cqsa attend or of another operation"),
    option(OptionGroup.OWN, "--rows", values.ROWS, 'number of rows to check in each head, or "all"', default=256),
    *_SAMPLE,
    flag(
        OptionGroup.OWN, "--partial",
        "check a sample of an unfinished job: its finished rows and, for attention, the others' partial results",
    ),
    *run.MOVED_INPUTS, run.CHECK_INPUTS, inputs.AS_MATCHED, run.LOCKING, run.QUIET, run.JSON,
)  # fmt: skip
_COMPARE = (
    positional("result", "A.h5", "output file to check, or a single array such as A.h5:/out"),
    positional("reference", "B.h5", "output file or array with the expected values", nargs="?"),
    inputs.LAYOUT,
    option(
        OptionGroup.OWN, "--against", values.DEVICE, "recompute some rows on this device, such as cpu or cuda:1",
        "compare with B.h5", dest="device",
    ),
    option(
        OptionGroup.OWN, "--rows", values.WHOLE, "number of consecutive rows that --against recomputes", default=256,
    ),
    *_SAMPLE,
    inputs.AS_MATCHED, run.FOLLOW_LINKS, run.LOCKING, run.JSON,
)  # fmt: skip

_MAKE = (
    positional("path", "QKV.h5", "HDF5 file to write"),
    inputs.layout("bhnd", default="bhnd"),
    inputs.dtype("float32", default="float32"),
    inputs.OVERWRITE,
    *inputs.shapes(),
    option(OptionGroup.OWN, "--seed", values.WHOLE, "seed of the random numbers", default=0),
    option(OptionGroup.OWN, "--scale", values.NUMBER, "standard deviation of the random numbers", "1", default=1.0),
    flag(OptionGroup.OWN, "--shared", "store a single array under the three names /q, /k and /v"),
    option(
        OptionGroup.ADVANCED, "--chunk-tokens", values.WHOLE, "store the arrays in HDF5 chunks of N tokens",
        "contiguous",
    ),
    option(
        OptionGroup.ADVANCED, "--compression", values.FILTER,
        f"compress the chunks with {joined_words(values.FILTER.words, 'or')}; requires --chunk-tokens", "none",
    ),
    run.LOCKING, run.JSON,
)  # fmt: skip
_INFO = (
    positional("path", "FILE", "HDF5, .npy, safetensors or Zarr file, or a quoted pattern such as 'part-*.h5'"),
    inputs.AS_MATCHED, run.FOLLOW_LINKS, run.LOCKING, run.JSON,
)  # fmt: skip
_COPY_DTYPE = inputs.dtype(
    'the dtype of the inputs, but integers become floats, except in an image; "same" keeps them, as suits a grid',
    values.DTYPE._replace(words=(*values.DTYPE.words, "same")),
)
_SERIES = option(
    OptionGroup.OWN, "--series", values.SERIES,
    'copy series N of a TIFF file, counted from 0, or stack "all" series, which must have the same shape',
    "the only series of the named file",
)  # fmt: skip
_CONVERT = (
    positional(
        "source", "FILE", "input file with /q, /k and /v, a single array such as store.zarr/q, or an image", nargs="?"
    ),
    _OUT, *map(inputs.input_array, "qkv"), inputs.LAYOUT, _COPY_DTYPE, inputs.OVERWRITE, _SERIES,
    inputs.AS_MATCHED, run.FOLLOW_LINKS, run.LOCKING, run.JSON,
)  # fmt: skip

_DEMO = (
    option(
        OptionGroup.OWN, "--samples", values.ROWS,
        'use the first N samples of the recording, which has 108000 at 360 per second, or "all"', default=43_200,
    ),
    option(
        OptionGroup.OWN, "--directory", Kind("DIR"), "existing directory for the plot and the HDF5 files",
        "the current directory", default=".",
    ),
    flag(OptionGroup.OWN, "--keep", "keep the HDF5 input and output files, which are otherwise deleted"),
    run.memory("64MiB", default="64MiB"),
    run.JSON,
)  # fmt: skip
_DOCTOR = (
    flag(OptionGroup.OWN, "--check", "test each kernel on the GPU and the CPU against a float64 reference"),
    flag(OptionGroup.OWN, "--quick", "do not measure the speed of the devices"),
    run.JSON,
)
_PLOT = (
    positional("path", "FILE.json", 'timeline written by --trace, or plan printed by "cqsa plan --json"'),
    replace(_OUT, settings={**_OUT.settings, "metavar": "PICTURE"}),
)
_SHELL = Option(
    OptionGroup.OWN, ("shell",), {"choices": SHELLS, "metavar": "SHELL", "help": joined_words(SHELLS, "or")}
)

COMMANDS: dict[str, CommandOptions] = {
    "attend": _computing(_OUT, _NEW_JOB),
    "plan": _computing(_PLANNED_OUT, _PLAN),
    "verify": CommandOptions(_VERIFY),
    "compare": CommandOptions(_COMPARE),
    "make": CommandOptions(_MAKE),
    "info": CommandOptions(_INFO),
    "convert": CommandOptions(_CONVERT),
    "status": CommandOptions(_STATUS),
    "resume": CommandOptions((_JOB, _RESUME_MEMORY, *_UNFINISHED_JOB, run.NO_VERIFY)),
    "lane": CommandOptions((_LANE, _JOB, _LANE_MEMORY, *_UNFINISHED_JOB)),
    "submit": CommandOptions(_SUBMIT),
    **{name: _operation(command) for name, command in OPERATIONS.items()},
    "demo": CommandOptions(_DEMO),
    "doctor": CommandOptions(_DOCTOR),
    "tune": _computing(_PLANNED_OUT, run.resources(), omitted=run.WORKERS),
    "plot": CommandOptions(_PLOT),
    "completion": CommandOptions((_SHELL,)),
}
