"""The options of each subcommand. ``parser`` adds --json.

The ``dest`` of each option is the name of the Python argument that it sets. Error messages find the option by it.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from ..operations import Command, collect
from . import values
from .input_options import LAYOUT_DEFAULT, add_inputs, listed
from .run_options import add_check_inputs, add_division, add_files, add_moved_inputs, add_resources, add_run
from .suggesting import Parser
from .values import DEVICE, DTYPE, FILTER, LAYOUT, NUMBER, OUT, PLACE, ROWS, SIZE, TIME, TOLERANCE, WHOLE, Kind

SHELLS = ("bash", "zsh", "fish")
OPERATIONS: dict[str, Command] = {command.name: command for command in collect("command", "COMMANDS")}


def _attend(parser: Parser) -> None:
    add_inputs(parser)
    _new_job(parser, "/out, and the log-sum-exp as /lse")


def _operation(parser: Parser, command: Command) -> None:
    for flag, settings in command.options.items():
        keywords = dict(settings)
        if "type" in settings:  # the name of a Kind, in lower case
            keywords["type"] = getattr(values, settings["type"].upper()).convert
        parser.add_argument(flag, **keywords)
    add_inputs(parser, command.arrays, command.lacks)
    parser.add_flag("--plan", "only show the plan of each pass", dest="dry_run")
    _new_job(parser, command.outputs)


def _new_job(parser: Parser, outputs: str) -> None:
    add_resources(parser)
    add_division(parser)
    parser.add_option("-o --out", OUT, f"HDF5, .npy, .safetensors or .zarr output: {outputs}", required=True)
    parser.add_flag("--overwrite", "replace an existing output file")
    parser.add_flag("--restart", "discard an unfinished job of this output and start over")
    parser.add_flag("--prepare", "only begin the job; workers run it with cqsa lane")
    add_run(parser)
    add_check_inputs(parser, "how to recognize the inputs later")
    add_files(parser, links=True)


def _resume(parser: Parser) -> None:
    _unfinished_job(parser, "device to continue on: cpu, cuda, cuda:1, ...", "that of the job")


def _lane(parser: Parser) -> None:
    parser.add_option("--lane", WHOLE, "number of the lane, from 0", "the next free one")
    _unfinished_job(parser, "another GPU of the same kind, such as cuda:1", "the device of the job")


def _unfinished_job(parser: Parser, device_help: str, default_device: str) -> None:
    parser.add_argument("out", metavar="OUT.h5", help="output file of the job")
    parser.add_option("--device", DEVICE, device_help, default_device)
    parser.add_option("--memory", SIZE, "memory budget", "that of the job")
    add_run(parser)
    add_moved_inputs(parser)
    add_files(parser)


def _submit(parser: Parser) -> None:
    add = parser.add_option
    parser.add_argument("out", metavar="OUT.h5", help="output file of the job")
    parser.add_flag("--slurm", "as a job array of SLURM (required)", required=True)
    add("--tasks", WHOLE, "number of workers", required=True)
    add("--cpus", WHOLE, "processors of each worker", "the threads of the job, or the processors of this machine")
    text = "time limit of each worker, such as 8h; it is queued again if lanes are left"
    add("--time", TIME, text, "that of SLURM", dest="time_s")
    text = "another option for sbatch, such as --sbatch=--partition=long; may be repeated"
    add("--sbatch", Kind("OPTION"), text, "none", dest="directives", action="append", default=[])
    parser.add_flag("--go", "submit the script, too")


def _status(parser: Parser) -> None:
    parser.add_argument("out", metavar="OUT.h5", help="output file of the job")
    parser.add_flag("--watch", "show it again every 3 s until the job is finished")


def _plan(parser: Parser) -> None:
    add_inputs(parser)
    add_resources(parser, models=True)
    add_division(parser)
    _planned_out(parser)


def _tune(parser: Parser) -> None:
    add_inputs(parser)
    add_resources(parser)
    parser.set_defaults(lanes=None, workers=None)
    _planned_out(parser)


def _planned_out(parser: Parser) -> None:
    parser.add_option("-o --out", OUT, "output file that attend would write; it is not created", default="out.h5")
    add_files(parser, links=True)


def _verify(parser: Parser) -> None:
    parser.add_argument("path", metavar="OUT.h5", help="output file of cqsa attend or another operation")
    _sample(parser, ROWS, 'tokens to check in each head, or "all"')
    parser.add_flag("--partial", "check an unfinished job: its finished rows, and for attention also the partial ones")
    parser.add_flag("--quiet", "show no progress")
    add_moved_inputs(parser)
    add_files(parser)


def _compare(parser: Parser) -> None:
    parser.add_argument("result", metavar="A.h5", help="output file to check, or a data set such as A.h5:/out")
    parser.add_argument("reference", metavar="B.h5", nargs="?", help="output file or data set with the expected values")
    text = "recompute rows of the output file on this device: cpu, cuda, cuda:1, ..."
    parser.add_option("--against", DEVICE, text, "none", dest="device")
    _sample(parser, WHOLE, "rows to recompute with --against")
    parser.add_option("--layout", LAYOUT, f"axes of both data sets: {listed(LAYOUT.words)}", LAYOUT_DEFAULT)
    add_files(parser, links=True)


def _sample(parser: Parser, rows: Kind, rows_help: str) -> None:
    parser.add_option("--rows", rows, rows_help, default=256)
    parser.add_option("--seed", WHOLE, "seed for the choice of rows", default=0)
    parser.add_option("--tolerance", TOLERANCE, "largest relative Frobenius error that passes", "by element type")


def _make(parser: Parser) -> None:
    add = parser.add_option
    parser.add_argument("path", metavar="QKV.h5", help="HDF5 file to write: /q, /k and /v")
    add("--tokens", WHOLE, "number of query tokens", required=True)
    add("--key-tokens", WHOLE, "number of key tokens", "as --tokens")
    add("--batch", WHOLE, "batch size", default=1)
    add("--heads", WHOLE, "number of query heads", default=1)
    add("--key-heads", WHOLE, "number of key heads, which query heads share", "as --heads")
    add("--head-dim", WHOLE, "elements of each query and key", default=64)
    add("--value-dim", WHOLE, "elements of each value", "as --head-dim")
    add("--dtype", DTYPE, f"element type: {listed(DTYPE.words)}", default="float32")
    add("--layout", LAYOUT, f"order of the axes: {listed(LAYOUT.words)}", default="bhnd")
    add("--seed", WHOLE, "seed of the random numbers", default=0)
    add("--scale", NUMBER, "standard deviation of the numbers", "1", default=1.0)
    parser.add_flag("--shared", "write one data set under the three names /q, /k and /v")
    add("--chunk-tokens", WHOLE, "write data sets in chunks of N tokens", "contiguous data sets")
    add("--compression", FILTER, f"compression of the chunks: {listed(FILTER.words)}", "none")
    parser.add_flag("--overwrite", "replace an existing file")
    add_files(parser)


def _convert(parser: Parser) -> None:
    add = parser.add_option
    text = "file with /q, /k and /v, or one array, such as store.zarr/q"
    parser.add_argument("source", nargs="?", metavar="FILE", help=text)
    for name in "qkv":
        add(f"--{name}", PLACE, f"array to be copied as /{name}", f"/{name} of FILE")
    add("-o --out", OUT, "new HDF5, .npy or safetensors file", required=True)
    add("--dtype", DTYPE, f"element type of the copies: {listed(DTYPE.words)}", "as they are")
    add("--layout", LAYOUT, f"order of the axes in FILE: {listed(LAYOUT.words)}", LAYOUT_DEFAULT)
    parser.add_flag("--overwrite", "replace an existing file")
    add_files(parser, links=True)


def _info(parser: Parser) -> None:
    parser.add_argument("path", metavar="FILE", help="HDF5, .npy, safetensors or Zarr file, or a pattern of parts")
    add_files(parser, links=True)


def _demo(parser: Parser) -> None:
    add = parser.add_option
    add("--directory", Kind("DIR"), "directory for the plot and the HDF5 files", "the current one", default=".")
    add("--samples", ROWS, 'use the first N samples, 360 a second, or "all" 108000', default=43_200)
    add("--memory", SIZE, "memory budget", default="64MiB")
    parser.add_flag("--keep", "keep the HDF5 files")


def _completion(parser: Parser) -> None:
    parser.add_argument("shell", choices=SHELLS, metavar="SHELL", help=f"the shell: {listed(SHELLS)}")


def _plot(parser: Parser) -> None:
    parser.add_argument("path", metavar="FILE.json", help="timeline of --trace, or the output of cqsa plan --json")
    parser.add_option("-o --out", Kind("PICTURE"), "SVG, PNG or PDF file to write", required=True)


def _doctor(parser: Parser) -> None:
    parser.add_flag("--check", "compare GPU and CPU with float64, kernel by kernel")
    parser.add_flag("--quick", "measure no rates")


COMMANDS: dict[str, Callable[[Parser], None]] = {
    "attend": _attend, "resume": _resume, "lane": _lane, "submit": _submit, "status": _status, "plan": _plan,
    "verify": _verify, "compare": _compare, "make": _make, "info": _info, "convert": _convert, "demo": _demo,
    "plot": _plot, "doctor": _doctor, "tune": _tune, "completion": _completion,
    **{name: partial(_operation, command=command) for name, command in OPERATIONS.items()},
}  # fmt: skip
