"""The options of each subcommand.

The ``dest`` of each option is the name of the Python argument that it sets. Error messages find the option by it.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from ..operations import Command, collect
from ..system.gpu_models import MODELS
from . import values
from .input_options import FLOATS, LAYOUT_DEFAULT, LAYOUTS, add_inputs, listed
from .suggesting import Parser

COVERS = ("auto", "cqs", "rectangular")
READS = ("auto", "mapped", "positioned")
DEVICES = ("auto", "cpu", "cuda")
KERNELS = ("auto", "vector", "numba")
CHECKS = ("sampled", "full")
SHELLS = ("bash", "zsh", "fish")
OPERATIONS: dict[str, Command] = {command.name: command for command in collect("command", "COMMANDS")}


def attend(parser: Parser) -> None:
    """Options of ``cqsa attend``."""
    _problem(parser)
    _job(parser, "/out, and the log-sum-exp as /lse")


def operation(parser: Parser, command: Command) -> None:
    """Options of the command of another operation."""
    for flag, settings in command.options.items():
        converter = {"type": getattr(values, settings["type"])} if "type" in settings else {}
        parser.add_argument(flag, **{**settings, **converter})
    add_inputs(parser, command.arrays, command.lacks)
    _resources(parser, models=False)
    _division(parser)
    _follow_links(parser)
    parser.add_argument("--plan", dest="dry_run", action="store_true", help="only show the plan of each pass")
    _job(parser, command.outputs)


def _job(parser: Parser, outputs: str) -> None:
    parser.add_argument(
        "-o", "--out", required=True, metavar="OUT.h5",
        help=f"HDF5, .npy, .safetensors or .zarr output: {outputs} (required)",
    )  # fmt: skip
    parser.add_argument("--overwrite", action="store_true", help="replace an existing output file")
    parser.add_argument(
        "--restart", action="store_true", help="discard an unfinished job of this output and start over"
    )
    parser.add_argument("--prepare", action="store_true", help="only begin the job; workers run it with cqsa lane")
    _run(parser)
    _check_inputs(parser, "how to recognize the inputs later")
    _locking(parser)
    _json(parser)


def resume(parser: Parser) -> None:
    """Options of ``cqsa resume``."""
    _continued(parser, "device to continue on: cpu, cuda, cuda:1, ... (default: that of the job)")


def lane(parser: Parser) -> None:
    """Options of ``cqsa lane``."""
    text = "number of the lane, from 0 (default: the next free one)"
    parser.add_argument("--lane", type=values.whole, metavar="N", help=text)
    _continued(parser, "another GPU of the same kind, such as cuda:1 (default: the device of the job)")


def submit(parser: Parser) -> None:
    """Options of ``cqsa submit``."""
    parser.add_argument("out", metavar="OUT.h5", help="output file of the job")
    parser.add_argument("--slurm", action="store_true", required=True, help="as a job array of SLURM (required)")
    parser.add_argument("--tasks", type=values.whole, required=True, metavar="N", help="number of workers (required)")
    parser.add_argument(
        "--cpus", type=values.whole, metavar="N",
        help="processors of each worker (default: the threads of the job, or the processors of this machine)",
    )  # fmt: skip
    parser.add_argument(
        "--time", dest="time_s", type=values.seconds, metavar="TIME",
        help="time limit of each worker, such as 8h; it is queued again if lanes are left (default: that of SLURM)",
    )  # fmt: skip
    text = "another option for sbatch, such as --sbatch=--partition=long; may be repeated (default: none)"
    parser.add_argument("--sbatch", dest="directives", action="append", default=[], metavar="OPTION", help=text)
    parser.add_argument("--go", action="store_true", help="submit the script, too")


def status(parser: Parser) -> None:
    """Options of ``cqsa status``."""
    parser.add_argument("out", metavar="OUT.h5", help="output file of the job")
    parser.add_argument("--watch", action="store_true", help="show it again every 3 s until the job is finished")
    _json(parser)


def plan(parser: Parser) -> None:
    """Options of ``cqsa plan``."""
    _problem(parser, models=True)
    _planned_out(parser)
    _locking(parser)
    _json(parser)


def verify(parser: Parser) -> None:
    """Options of ``cqsa verify``."""
    parser.add_argument("path", metavar="OUT.h5", help="output file of cqsa attend or another operation")
    text = 'tokens to check in each head, or "all" (default: 256)'
    parser.add_argument("--rows", type=values.rows, default=256, metavar="N", help=text)
    _seed(parser, "seed for the choice of rows (default: 0)")
    _tolerance(parser)
    parser.add_argument(
        "--partial", action="store_true",
        help="check an unfinished job: its finished rows, and for attention also the partial ones",
    )  # fmt: skip
    parser.add_argument("--quiet", action="store_true", help="show no progress")
    _moved_inputs(parser)
    _check_inputs(parser, "how to check that the inputs are unchanged")
    _locking(parser)
    _json(parser)


def compare(parser: Parser) -> None:
    """Options of ``cqsa compare``."""
    parser.add_argument("result", metavar="A.h5", help="output file to check, or a data set such as A.h5:/out")
    parser.add_argument("reference", metavar="B.h5", nargs="?", help="output file or data set with the expected values")
    parser.add_argument(
        "--against", words=DEVICES[1:], dest="device", metavar="DEVICE",
        help="recompute rows of the output file on this device: cpu, cuda, cuda:1, ... (default: none)",
    )  # fmt: skip
    parser.add_argument(
        "--rows", type=values.whole, default=256, metavar="N", help="rows to recompute with --against (default: 256)"
    )
    _seed(parser, "seed for the choice of rows (default: 0)")
    _tolerance(parser)
    parser.add_argument(
        "--layout", words=LAYOUTS, metavar="LAYOUT",
        help=f"axes of both data sets: {listed(LAYOUTS)} (default: {LAYOUT_DEFAULT})",
    )  # fmt: skip
    _follow_links(parser)
    _locking(parser)
    _json(parser)


def make(parser: Parser) -> None:
    """Options of ``cqsa make``."""
    add = parser.add_argument
    add("path", metavar="QKV.h5", help="HDF5 file to write: /q, /k and /v")
    add("--tokens", type=values.whole, required=True, metavar="N", help="number of query tokens (required)")
    add("--key-tokens", type=values.whole, metavar="N", help="number of key tokens (default: as --tokens)")
    add("--batch", type=values.whole, default=1, metavar="N", help="batch size (default: 1)")
    add("--heads", type=values.whole, default=1, metavar="N", help="number of query heads (default: 1)")
    add(
        "--key-heads", type=values.whole, metavar="N",
        help="number of key heads, which query heads share (default: as --heads)",
    )  # fmt: skip
    add("--head-dim", type=values.whole, default=64, metavar="N", help="elements of each query and key (default: 64)")
    add("--value-dim", type=values.whole, metavar="N", help="elements of each value (default: as --head-dim)")
    add(
        "--dtype", words=FLOATS, type=values.dtype, default="float32", metavar="TYPE",
        help=f"element type: {listed(FLOATS)} (default: float32)",
    )  # fmt: skip
    add(
        "--layout", words=LAYOUTS, default="bhnd", metavar="LAYOUT",
        help=f"order of the axes: {listed(LAYOUTS)} (default: bhnd)",
    )  # fmt: skip
    _seed(parser, "seed of the random numbers (default: 0)")
    add("--scale", type=values.number, default=1.0, metavar="X", help="standard deviation of the numbers (default: 1)")
    add("--shared", action="store_true", help="write one data set under the three names /q, /k and /v")
    add(
        "--chunk-tokens", type=values.whole, metavar="N",
        help="write data sets in chunks of N tokens (default: contiguous data sets)",
    )  # fmt: skip
    add(
        "--compression", words=("gzip", "lzf"), metavar="FILTER",
        help="compression of the chunks: gzip or lzf (default: none)",
    )  # fmt: skip
    add("--overwrite", action="store_true", help="replace an existing file")
    _locking(parser)
    _json(parser)


def convert(parser: Parser) -> None:
    """Options of ``cqsa convert``."""
    add = parser.add_argument
    add("source", nargs="?", metavar="FILE", help="file with /q, /k and /v, or one array, such as store.zarr/q")
    for name in "qkv":
        add(f"--{name}", metavar="FILE.h5:/PATH", help=f"array to be copied as /{name} (default: /{name} of FILE)")
    add("-o", "--out", required=True, metavar="OUT.h5", help="new HDF5, .npy or safetensors file (required)")
    add(
        "--dtype", words=FLOATS, type=values.dtype, metavar="TYPE",
        help=f"element type of the copies: {listed(FLOATS)} (default: as they are)",
    )  # fmt: skip
    add(
        "--layout", words=LAYOUTS, metavar="LAYOUT",
        help=f"order of the axes in FILE: {listed(LAYOUTS)} (default: {LAYOUT_DEFAULT})",
    )  # fmt: skip
    add("--overwrite", action="store_true", help="replace an existing file")
    _follow_links(parser)
    _locking(parser)
    _json(parser)


def info(parser: Parser) -> None:
    """Options of ``cqsa info``."""
    parser.add_argument("path", metavar="FILE", help="HDF5, .npy, safetensors or Zarr file")
    _locking(parser)
    _json(parser)


def demo(parser: Parser) -> None:
    """Options of ``cqsa demo``."""
    parser.add_argument(
        "--directory", default=".", metavar="DIR",
        help="directory for the plot and the HDF5 files (default: the current one)",
    )  # fmt: skip
    parser.add_argument(
        "--samples", type=values.rows, default=43_200, metavar="N",
        help='use the first N samples, 360 a second, or "all" 108000 (default: 43200)',
    )  # fmt: skip
    parser.add_argument("--memory", default="64MiB", metavar="SIZE", help="memory budget (default: 64MiB)")
    parser.add_argument("--keep", action="store_true", help="keep the HDF5 files")
    _json(parser)


def completion(parser: Parser) -> None:
    """Options of ``cqsa completion``."""
    parser.add_argument("shell", choices=SHELLS, metavar="SHELL", help=f"the shell: {listed(SHELLS)}")


def plot(parser: Parser) -> None:
    """Options of ``cqsa plot``."""
    parser.add_argument("path", metavar="FILE.json", help="timeline of --trace, or the output of cqsa plan --json")
    parser.add_argument(
        "-o", "--out", required=True, metavar="PICTURE", help="SVG, PNG or PDF file to write (required)"
    )


def doctor(parser: Parser) -> None:
    """Options of ``cqsa doctor``."""
    parser.add_argument("--check", action="store_true", help="compare GPU and CPU with float64, kernel by kernel")
    parser.add_argument("--quick", action="store_true", help="measure no rates")
    _json(parser)


def tune(parser: Parser) -> None:
    """Options of ``cqsa tune``."""
    add_inputs(parser, ("q", "k", "v"))
    _resources(parser, models=False)
    parser.set_defaults(cover="auto", chunks=None, lanes=None, cpu_lanes=0, workers=None, checkpoint_s=None)
    parser.set_defaults(kernel="auto")
    _planned_out(parser)
    _follow_links(parser)
    _locking(parser)
    _json(parser)


COMMANDS: dict[str, Callable[[Parser], None]] = {
    "attend": attend, "resume": resume, "lane": lane, "submit": submit, "status": status, "plan": plan,
    "verify": verify, "compare": compare, "make": make, "info": info, "convert": convert, "demo": demo, "plot": plot,
    "doctor": doctor, "tune": tune, "completion": completion,
    **{name: partial(operation, command=command) for name, command in OPERATIONS.items()},
}  # fmt: skip


def _problem(parser: Parser, *, models: bool = False) -> None:
    """Options shared by ``attend`` and ``plan``; ``models`` allows GPU models that this machine lacks."""
    add_inputs(parser, ("q", "k", "v"))
    _resources(parser, models)
    _division(parser)
    _follow_links(parser)


def _resources(parser: Parser, models: bool) -> None:
    """Memory, devices and threads that the run may use."""
    add = parser.add_argument
    devices = (*DEVICES, *(f"cuda:{key}" for key in MODELS)) if models else DEVICES
    named = ", or a model that this machine lacks: cuda:h200, cuda:a100, ..." if models else ""
    add("--memory", metavar="SIZE", help="memory budget, such as 512MiB or 1G (default: half of the device's memory)")
    add(
        "--device", words=devices, default="auto", metavar="DEVICE",
        help=f"auto (a GPU if it pays), cpu, cuda:1, cuda:0,cuda:1, cuda (all equal GPUs){named} (default: auto)",
    )  # fmt: skip
    add("--host-memory", metavar="SIZE", help="budget for host memory (default: half of it if a GPU computes)")
    add(
        "--scratch", metavar="DIR",
        help="directory for partial results that do not fit in memory (default: that of OUT.h5)",
    )  # fmt: skip
    add(
        "--threads", type=values.whole, metavar="N",
        help="number of threads (default: one for each processor, or as many as fit the budget)",
    )  # fmt: skip
    add(
        "--reads", words=READS, default="auto", metavar="HOW",
        help="how to read contiguous data sets: mapped, positioned, or auto, which maps local files unless the job is"
        " bound by reading (default: auto)",
    )  # fmt: skip


def _division(parser: Parser) -> None:
    """How the work is divided and saved."""
    add = parser.add_argument
    add(
        "--cover", words=COVERS, default="auto", metavar="COVER",
        help=f"how to divide the work: {listed(COVERS)} (default: auto)",
    )  # fmt: skip
    add(
        "--kernel", words=KERNELS, default="auto", metavar="KERNEL",
        help="kernel of the CPU: vector, numba (plain loops in float64) or auto (vector if it works) (default: auto)",
    )  # fmt: skip
    add(
        "--chunks", type=values.whole, metavar="N",
        help="number of chunks of the CQS cover (default: chosen by the planner)",
    )  # fmt: skip
    add(
        "--lanes", type=values.whole, metavar="N",
        help="number of independent shares of the work, for several processes (default: 1, or that of the job)",
    )  # fmt: skip
    add(
        "--cpu-lanes", type=values.whole, default=0, metavar="N",
        help="of the lanes of a GPU's job, so many are for processors: cqsa lane --device cpu (default: 0)",
    )  # fmt: skip
    add(
        "--workers", type=values.whole, metavar="N",
        help="number of processes that will share the work: four lanes for each, unless --lanes is given (default: 1)",
    )  # fmt: skip
    add(
        "--checkpoint", dest="checkpoint_s", type=values.seconds, metavar="TIME",
        help="time between commits, such as 10min (default: chosen by the planner)",
    )  # fmt: skip


def _continued(parser: Parser, device: str) -> None:
    """An unfinished job, and what may change in it; ``device`` is the help of that option."""
    parser.add_argument("out", metavar="OUT.h5", help="output file of the job")
    parser.add_argument("--device", words=DEVICES[1:], metavar="DEVICE", help=device)
    parser.add_argument("--memory", metavar="SIZE", help="memory budget (default: that of the job)")
    _run(parser)
    _moved_inputs(parser)
    _check_inputs(parser, "how to check that the inputs are unchanged")
    _locking(parser)
    _json(parser)


def _planned_out(parser: Parser) -> None:
    text = "output file that attend would write (default: out.h5); it is not created"
    parser.add_argument("-o", "--out", default="out.h5", metavar="OUT.h5", help=text)


def _run(parser: Parser) -> None:
    parser.add_argument(
        "--max-time", dest="max_time_s", type=values.seconds, metavar="TIME",
        help="commit and stop after this time, such as 90s or 8h (default: no limit)",
    )  # fmt: skip
    parser.add_argument("--quiet", action="store_true", help="print neither progress nor a summary")
    text = "write a timeline of the run, for Perfetto, Chrome or cqsa plot (default: none)"
    parser.add_argument("--trace", metavar="FILE.json", help=text)


def _moved_inputs(parser: Parser) -> None:
    for name in ("q", "k", "v", "bias"):
        text = f"where {name} is now (default: the same place relative to OUT.h5, or the path given to attend)"
        parser.add_argument(f"--{name}", metavar="FILE.h5:/PATH", help=text)
    text = "where an array of the mask is now; repeat it for several, in their order (default: as for --q)"
    parser.add_argument("--mask", action="append", metavar="FILE.h5:/PATH", help=text)
    text = "where another input is now, by its name in the plan; may be repeated (default: as for --q)"
    parser.add_argument("--input", dest="inputs", action="append", type=values.named, metavar="NAME=PLACE", help=text)


def _check_inputs(parser: Parser, text: str) -> None:
    parser.add_argument(
        "--check-inputs", words=CHECKS, default="sampled", metavar="DEPTH",
        help=f"{text}: sampled (hash 64 blocks of 16 tokens) or full (hash everything) (default: sampled)",
    )  # fmt: skip


def _seed(parser: Parser, text: str) -> None:
    parser.add_argument("--seed", type=values.whole, default=0, metavar="N", help=text)


def _tolerance(parser: Parser) -> None:
    text = "largest relative Frobenius error that passes (default: by element type)"
    parser.add_argument("--tolerance", type=values.tolerance, metavar="X", help=text)


def _locking(parser: Parser) -> None:
    parser.add_argument(
        "--locking", type=values.locking, words=tuple(values.LOCKING), metavar="WHETHER",
        help="lock HDF5 files while they are open: on, off (for disks without locks) or best-effort "
        "(default: HDF5 decides)",
    )  # fmt: skip


def _follow_links(parser: Parser) -> None:
    text = "follow external links to files outside the folder of the input"
    parser.add_argument("--follow-links", action="store_true", help=text)


def _json(parser: Parser) -> None:
    parser.add_argument("--json", action="store_true", help="print one JSON object instead of text")
