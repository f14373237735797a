"""Help texts of ``cqsa`` and of each command. Blank lines separate paragraphs, which are wrapped to the terminal."""

from __future__ import annotations

from dataclasses import dataclass

from ..operations import Command
from .options import OPERATIONS

DESCRIPTION = """\
Compute exact attention on arrays that are larger than memory, within a memory budget that you set.
Run "cqsa COMMAND --help" for the options of a command."""

# The titled groups of commands, in the order of the help.
COMMAND_GROUPS = {
    "compute attention": ("attend", "plan"),
    "check a result": ("verify", "compare"),
    "prepare inputs": ("make", "info", "convert"),
    "manage long jobs": ("status", "resume", "lane", "submit"),
    "other operations": tuple(OPERATIONS),
    "tools": ("demo", "doctor", "tune", "plot", "completion"),
}

EXAMPLES = """\
cqsa make qkv.h5 --tokens 10k --heads 4                # write random inputs
cqsa plan qkv.h5 --memory 64MiB --causal               # show the plan
cqsa attend qkv.h5 -o out.h5 --memory 64MiB --causal   # compute attention
cqsa verify out.h5                                     # check against float64"""

VALUES = {
    "sizes": "512MiB, 1.5G or 2GB (1G means 1GiB)",
    "counts": "100000, 100k or 1e5",
    "times": "90s, 10min or 8h",
    "arrays": "file.h5:/x, or x.npy. A quoted pattern such as 'part-*.h5:/x' joins many files along the token axis."
    " Append .T if the tokens are the last axis: file.h5:/x.T",
}

EXIT_CODES = {
    0: "success; other processes may still be working on a shared job",
    1: "a check failed",
    2: "an error, which is described on standard error",
    3: 'the time limit was reached; "cqsa resume" continues the job',
    4: "no error was found, but rounding leaves some rows undetermined, or all are NaN",
    5: '"cqsa lane" found no free lane',
    130: "interrupted by Ctrl-C",
    141: "standard output was closed early",
    143: "terminated by SIGTERM, SIGHUP or a scheduler's warning (SIGUSR1, SIGUSR2, SIGXCPU)",
}
# Every command may end with these codes.
COMMON_EXIT_CODES = (0, 2, 130, 141, 143)


@dataclass(frozen=True, slots=True)
class CommandText:
    """Help of a command. ``summary`` is its line in the list of commands; ``exit_codes`` adds to the common codes."""

    usage: str
    summary: str
    description: str
    examples: str
    exit_codes: tuple[int, ...] = ()


COMMANDS = {
    "attend": CommandText(
        "[QKV.h5] -o OUT.h5 [options]",
        "compute attention from /q, /k and /v of a file",
        """\
Compute softmax(scale * q @ k.T) @ v from the arrays /q, /k and /v of the input file. The output file gets the result as
/out, and the log-sum-exp of the scores of each query as /lse. It is an HDF5 file, unless its name ends in .nc, .npy,
.safetensors or .zarr.

The job saves its progress in the directory OUT.h5.job, and in that of --scratch if you name one. Both must last until
the job is finished. After an interruption, repeat the command or run "cqsa resume OUT.h5". If the job is finished and
its inputs are unchanged, nothing is computed again.

If a GPU has computed the result, the command checks 32 rows of each head against the CPU, or fewer if that would take
long. If they are wrong, the output file is kept and the exit code is 1.""",
        """\
cqsa attend qkv.h5 -o causal.h5 --memory 4G --causal
cqsa attend --q q.npy --k k.npy --v v.npy -o out.npy
# Join many files along the token axis. Each query sees the last 128 keys.
cqsa attend 'part-*.h5' -o window.h5 --window 127,0
# Append .T if the tokens are the last axis, as in files from MATLAB.
cqsa attend qkv.mat.T -o matlab.h5
# Stop after 8 hours. The same command continues the job.
cqsa attend qkv.h5 -o long.h5 --max-time 8h""",
        exit_codes=(1, 3),
    ),
    "plan": CommandText(
        "[QKV.h5 | --tokens N] [options]",
        "show the memory and time that attend would need",
        """\
Show how "cqsa attend" would run with the same options: how it would divide the work, how much memory it would use and
how long it would take. The result is not computed, and the output file is not written.

With --tokens, no input file is needed. The plan is then for the file qkv.h5 that "cqsa make" would write with the same
shapes, --layout and --dtype, which is also the dtype of the inputs.

--device also accepts a GPU model that this machine does not have, such as cuda:h200 or cuda:a100. With --workers, the
plan ends with the expected speed-up.""",
        """\
cqsa plan qkv.h5 --memory 64MiB --causal
cqsa plan qkv.h5 --memory 4G --device cuda:h200
cqsa plan qkv.h5 --json > plan.json
# Plan for inputs that do not exist yet.
cqsa plan --tokens 1e9 --dtype float16 --causal --device cuda:rtx4090""",
    ),
    "verify": CommandText(
        "OUT.h5 [options]",
        "check an output file against a float64 reference",
        """\
Recompute a sample of the rows of OUT.h5 in float64, and compare them with the stored rows. The output file records its
options and the names of its input files, so you need not repeat them. The input files must still exist, unchanged. The
output passes if every error is small enough to be rounding. Rows are named by their position (batch, head, token).

The exit code is 1 if an error exceeds its tolerance. It is 4 if no error was found but some rows are undetermined:
their scores are so large that rounding alone can change the result by more than 1 percent. It is also 4 if all
checked elements of an array are NaN. --partial always takes a sample, even with --rows all.""",
        """\
cqsa verify out.h5
cqsa verify out.h5 --rows all --json
# The input file has moved since the job ran.
cqsa verify out.h5 --q moved.h5:/q --k moved.h5:/k --v moved.h5:/v
cqsa verify unfinished.h5 --partial""",
        exit_codes=(1, 4),
    ),
    "compare": CommandText(
        "A.h5 B.h5 [options]\n       cqsa compare A.h5 --against DEVICE [options]",
        "compare two outputs, or a GPU's output with the CPU",
        """\
Compare every result in two output files of the same operation, or compare two arrays of the same shape. The exit code
is 1 if a difference is too large. The report names the device and the kernel that computed each output.

With --against, recompute some rows of A.h5 on the given device, and check both the stored and the new rows against
float64. This form needs the input files of A.h5. It always applies the default tolerances, and ignores --tolerance.""",
        """\
cqsa compare gpu.h5 cpu.h5
cqsa compare gpu.h5:/out cpu.h5:/out --tolerance 1e-5
cqsa compare gpu.h5 --against cpu""",
        exit_codes=(1, 4),
    ),
    "make": CommandText(
        "QKV.h5 --tokens N [options]",
        "write a file with random /q, /k and /v of any size",
        """\
Write an HDF5 file with normally distributed random arrays /q, /k and /v, for tests and benchmarks. The file may be
larger than memory. With the same seed, a longer file begins with the tokens of a shorter file.""",
        """\
cqsa make random.h5 --tokens 10k --heads 4 --head-dim 64
cqsa make half.h5 --tokens 10k --dtype bfloat16 --layout bnhd
cqsa make packed.h5 --tokens 10k --chunk-tokens 256 --compression gzip""",
    ),
    "info": CommandText(
        "FILE [options]",
        "list the arrays in a file, and how they would be read",
        """\
List the arrays in a file with their shapes, dtypes and external links, and show whether each array can be
memory-mapped. Arrays that cannot be mapped, such as compressed arrays, are read several times more slowly than
mapped ones; "cqsa convert" makes a copy that can be mapped.""",
        """\
cqsa info qkv.h5
cqsa info 'part-*.h5'
cqsa info out.h5 --json""",
    ),
    "convert": CommandText(
        "[FILE] -o OUT.h5 [options]",
        "copy arrays to a file that is fast to read",
        """\
Copy /q, /k and /v, or a single array, to a new HDF5, .npy or safetensors file. In the copy, each array is contiguous
and the tokens of each head are stored together, which is the fastest form to read. --layout describes the input.

FILE may also be a NIfTI, MRC or TIFF image, or a quoted pattern of TIFF slices, which are stacked. The copy is the
array /image, with the axes and values that nibabel, mrcfile or tifffile give. This needs the extra "images".

The arrays may be larger than memory. After an interruption, repeat the command to continue; an image begins again.""",
        """\
cqsa convert 'part-*.h5' -o joined.h5
cqsa convert --q q.npy --k k.npy --v v.npy -o half.h5 --dtype float16
# Copy a single array whose tokens are the last axis.
cqsa convert qkv.mat:/q.T -o queries.npy
# Stack the slices of a TIFF file that was saved in a loop.
cqsa convert stack.tif --series all -o stack.h5""",
    ),
    "status": CommandText(
        "OUT.h5 [options]",
        "show the progress of a job",
        """\
Show how much of the job that writes OUT.h5 is done and saved, and how much time remains. If the job is split into
lanes, also show which process computes each lane, and which lanes are slow or abandoned. The job is not changed.

With --watch and --json, each update is a JSON object on one line.""",
        """\
cqsa status out.h5
cqsa status out.h5 --watch
cqsa status out.h5 --json""",
    ),
    "resume": CommandText(
        "OUT.h5 [options]",
        "continue an unfinished job",
        """\
Continue the job that writes OUT.h5 from its saved progress, with the inputs and options that it was started with. The
inputs must be unchanged. If they have moved, give their new locations with --q, --k and --v. For an input in many
files, give their directory or a pattern.

--device moves the job to another device. The job then gets the default memory budget of that device, unless you also
pass --memory. This holds even if you name the device that the job is already on.""",
        """\
cqsa resume out.h5
cqsa resume out.h5 --max-time 8h
cqsa resume out.h5 --device cpu --memory 2G
cqsa resume out.h5 --q moved.h5:/q --k moved.h5:/k --v moved.h5:/v""",
        exit_codes=(1, 3),
    ),
    "lane": CommandText(
        "OUT.h5 [options]",
        "compute one lane (independent part) of a shared job",
        """\
Compute one lane of the job that writes OUT.h5, then exit. A lane is an independent part of a job; "cqsa attend --lanes
N" creates N of them. Any number of processes may run this command at the same time, on any machines that share the
directory. After the last lane, the processes that are still running complete the output file.

--device selects another GPU of the same kind as the job's GPU, or the CPU for lanes reserved with --cpu-lanes. The exit
code is 5 if no lane is free, because the job is finished or other processes are computing the remaining lanes. If the
operation makes several passes over the data, the command waits for a lane of the next pass instead.""",
        """\
cqsa attend qkv.h5 -o shared.h5 --memory 4G --lanes 8 --prepare
cqsa lane shared.h5
# Compute lanes until none is free.
while cqsa lane shared.h5 --quiet; do :; done""",
        exit_codes=(3, 5),
    ),
    "submit": CommandText(
        "OUT.h5 --slurm --workers N [options]",
        "write a SLURM script for a job, and optionally submit it",
        """\
Write OUT.h5.sbatch, a script for a SLURM job array whose tasks share the job that writes OUT.h5. A task is requeued
when it reaches its time limit or its node fails, until the output is complete. The script is submitted only with --go.
An earlier script is kept as OUT.h5.sbatch.1, .2 and so on, unless it differs only in the range of --array.

First create the job with --prepare and a budget for RAM, which SLURM reserves for each task: --memory for a CPU job,
or --host-memory for a GPU job. If --sbatch has --mem, --mem-per-cpu or --mem-per-gpu, SLURM reserves that instead, and
the job needs no budget.""",
        """\
cqsa attend qkv.h5 -o job.h5 --device cpu --memory 4G --workers 8 --prepare
cqsa submit job.h5 --slurm --workers 8 --max-time 8h""",
    ),
    "demo": CommandText(
        "[options]",
        "denoise a real electrocardiogram with attention",
        """\
Add noise to two minutes of a real electrocardiogram, then remove it with attention: each short window of the signal is
replaced by a weighted mean of similar windows. The demo checks the result against float64, and draws cqsa_demo.png if
Matplotlib is installed.""",
        """\
cqsa demo
cqsa demo --samples all
cqsa demo --samples 20k --memory 16MiB --keep""",
        exit_codes=(1, 4),
    ),
    "doctor": CommandText(
        "[options]",
        "check the installation and the hardware",
        """\
Show the CPU, memory, GPUs and optional packages of this machine, and how to install what is missing. Short computations
measure the speed of each device, so that later plans predict times better. The first run also compiles the kernels.

With --check, run every kernel family and dtype, a job on files and a resumed job on both the GPU and the CPU, and
compare the results with float64. The exit code is 1 if a check fails.

A bug report should include the output of "cqsa doctor --check --json". CONTRIBUTING.md in the source code lists what
else it needs, under "Report a bug".""",
        """\
cqsa doctor
cqsa doctor --quick --json
cqsa doctor --check""",
        exit_codes=(1,),
    ),
    "tune": CommandText(
        "[QKV.h5] [options]",
        "time several plans, and keep the fastest for later jobs",
        """\
Run "cqsa attend" with the given options several times, each time with a different plan. Later jobs with the same
shapes, dtypes, mask, device and memory budget use the fastest plan, whose result may differ from an untuned
job's by rounding.

Tuning takes several times as long as the job itself. The results are written to the directory of the output file, and
then deleted.""",
        "cqsa tune qkv.h5 --memory 4G --causal",
    ),
    "plot": CommandText(
        "FILE.json -o PICTURE",
        "draw the timeline of a run, or a plan",
        """\
Draw the timeline that a job wrote with --trace, or a plan: its buffers, which task computes which pairs, and its mask.
The picture is an SVG, PNG or PDF file. This command requires Matplotlib.""",
        """\
cqsa attend qkv.h5 -o traced.h5 --trace trace.json
cqsa plot trace.json -o trace.png
cqsa plan qkv.h5 --causal --json > plan.json
cqsa plot plan.json -o plan.svg""",
    ),
    "completion": CommandText(
        "SHELL",
        "print a tab-completion script for bash, zsh or fish",
        "Print a script that lets the shell complete commands, options, their values and file names.",
        """\
# In ~/.bashrc:
eval "$(cqsa completion bash)"
# In ~/.zshrc, after compinit:
eval "$(cqsa completion zsh)"
# Once, for fish:
cqsa completion fish > ~/.config/fish/completions/cqsa.fish""",
    ),
}


def _operation_text(command: Command) -> CommandText:
    required = [f"{name} {entry['metavar']}" for name, entry in command.options.items() if entry.get("required")]
    purpose = command.description or f"{command.summary.capitalize()}."
    description = f"""\
{purpose} The output file gets {command.outputs}.

Like "cqsa attend", this command runs a job that saves its progress. The commands status, resume, lane, submit, verify
and compare work on its output file."""
    return CommandText(
        " ".join(["[QKV.h5] -o OUT.h5", *required, "[options]"]),
        command.summary,
        description,
        f"cqsa {command.name} {command.example} --plan\ncqsa {command.name} {command.example}",
        exit_codes=(1, 3),
    )


COMMANDS |= {name: _operation_text(command) for name, command in OPERATIONS.items()}
