"""Help texts of ``cqsa`` and of each subcommand."""

from __future__ import annotations

from dataclasses import dataclass

from .options import OPERATIONS

DESCRIPTION = "Exact attention over HDF5 arrays larger than memory, within the memory budget you set."

EXIT_CODES = """\
exit codes:
  0    success; also if this process has finished its share of a job and others continue
  1    a verification or comparison failed
  2    an error, which one line on standard error describes
  3    a job reached its time limit; its progress is committed, and cqsa resume continues it
  4    no error was found, but some rows are not determined: their scores are too large for the precision
  5    cqsa lane has found no lane to take
  130  interrupted (Ctrl-C)    141  standard output was closed early    143  terminated"""

JSON = "With --json, standard output is one JSON object. It is empty if the command ends without a result."

EPILOG = f"""\
examples:
  cqsa make qkv.h5 --tokens 100k --heads 4            write synthetic inputs
  cqsa plan qkv.h5 --memory 64MiB --causal            show the plan and its expected time
  cqsa attend qkv.h5 -o out.h5 --memory 64MiB --causal
  cqsa verify out.h5                                  check sampled rows against float64

Write sizes as 512MiB, 1.5G or 2GB (1G is 1GiB), counts as 100000, 100k or 1e5, and times as 90s, 10min or 8h.
Name an array as file.h5:/x, its parts in many files as 'part-*.h5:/x', and one with the tokens last as file.h5:/x.T.

{EXIT_CODES}"""


@dataclass(frozen=True, slots=True)
class CommandText:
    """Help of a subcommand: usage, a summary for the list of commands, a description, and examples."""

    usage: str
    summary: str
    description: str
    examples: str
    has_json: bool = True

    @property
    def epilog(self) -> str:
        lines = (f"  {line}" for line in self.examples.splitlines())
        return "\n".join(["examples:", *lines, "", EXIT_CODES, *(["", JSON] if self.has_json else [])])


COMMANDS = {
    "attend": CommandText(
        "[QKV.h5] -o OUT.h5 [options]",
        "compute attention from /q, /k and /v of a file, and write it to another file",
        """\
Compute softmax(scale * q.k) v from the data sets /q, /k and /v. Write the result as /out and the log-sum-exp as /lse.

A pattern of files, in quotes, names parts that are joined along the tokens. If the tokens are the last axis, append .T
to the name of the array or the file.

Progress is committed to the folder OUT.h5.job. After an interruption, repeat the command or run "cqsa resume OUT.h5"
to continue from the last commit. If the job is finished and its inputs are unchanged, nothing is computed again.
Progress is shown as a bar in a terminal, and elsewhere as one line a minute.""",
        """\
cqsa attend qkv.h5 -o out.h5 --memory 4G --causal
cqsa attend --q a.h5:/q --k b.h5:/keys --v b.h5:/values -o out.h5
cqsa attend 'run/part-*.h5' -o out.h5 --window 127,0
cqsa attend qkv.mat.T -o out.h5
cqsa attend qkv.h5 -o out.h5 --device cuda --max-time 8h --overwrite""",
    ),
    "resume": CommandText(
        "OUT.h5 [options]",
        "continue an unfinished job from its last commit",
        """\
Continue the job that writes OUT.h5, with the inputs and options that it was started with. The inputs must hold the
same data. If a file has moved, name its new location with --q, --k or --v; for parts, their folder or a pattern.""",
        """\
cqsa resume out.h5
cqsa resume out.h5 --q moved.h5:/q --k moved.h5:/k --v moved.h5:/v
cqsa resume out.h5 --max-time 8h
cqsa resume out.h5 --device cpu --memory 2G""",
    ),
    "lane": CommandText(
        "OUT.h5 [options]",
        "run one lane of a job, beside other workers",
        """\
Take the next free lane of the job that writes OUT.h5, and run it to its end. Any number of processes may do so at once,
on all machines that share the folder. If no lane is left then, the process finishes the output, together with others
that are there. The exit code is 5 if there is no lane to take: others compute what is left, or the job is finished.""",
        """\
cqsa attend qkv.h5 -o out.h5 --memory 4G --lanes 64 --prepare
cqsa lane out.h5
while cqsa lane out.h5 --quiet; do :; done""",
    ),
    "submit": CommandText(
        "OUT.h5 --slurm --tasks N [options]",
        "write a script that runs a job on a cluster, and submit it",
        """\
Write OUT.h5.sbatch, a job array of SLURM whose tasks work on the job that writes OUT.h5. They continue after their time
limit, and after the failure of a node, until the output is complete. With --go, the script is submitted.""",
        """\
cqsa attend qkv.h5 -o out.h5 --memory 4G --threads 16 --lanes 64 --prepare
cqsa submit out.h5 --slurm --tasks 8 --time 8h --go""",
        has_json=False,
    ),
    "status": CommandText(
        "OUT.h5 [--watch] [--json]",
        "show the progress of a job, and who works on it",
        """\
Show how much of the job that writes OUT.h5 is committed, the remaining time, which process computes which lane, and
which lanes are slow or were left by a process that has ended. Nothing is changed. With --watch --json, each line is a
JSON object.""",
        """\
cqsa status out.h5
cqsa status out.h5 --watch
cqsa status out.h5 --json""",
    ),
    "plan": CommandText(
        "[QKV.h5] [options]",
        "show what attend would do, without reading data",
        """\
Print the plan of attend with the same options: its memory, its expected time, and the alternative. No data is read,
and nothing is written. --device may also be a GPU model that this machine lacks.""",
        """\
cqsa plan qkv.h5 --memory 64MiB --causal
cqsa plan qkv.h5 --memory 4G --device cuda:h200
cqsa plan qkv.h5 --json""",
    ),
    "verify": CommandText(
        "OUT.h5 [options]",
        "check an output file against a float64 reference of its inputs",
        """\
Compare sampled rows of OUT.h5 with a float64 reference of its inputs, which must be unchanged. The exit code is 1 if an
error exceeds its tolerance. It is 4 if no error was found but some rows are not determined: their scores are so large
that rounding alone can change the result by over 1 %.""",
        """\
cqsa verify out.h5
cqsa verify out.h5 --q moved.h5:/q --k moved.h5:/k --v moved.h5:/v
cqsa verify out.h5 --rows all --json
cqsa verify out.h5 --partial""",
    ),
    "compare": CommandText(
        "A.h5 B.h5 [options]\n       cqsa compare OUT.h5 --against DEVICE [options]",
        "compare two outputs, or an output with its recomputation on another device",
        """\
Compare all results in two output files of an operation, or two data sets of the same shape. With --against, compute
rows of an output file again on another device, and compare both results with float64. The exit code is 1 if an error
exceeds its tolerance.""",
        """\
cqsa compare gpu.h5 cpu.h5
cqsa compare out.h5:/out reference.h5:/out --tolerance 1e-5
cqsa compare out.h5 --against cpu""",
    ),
    "make": CommandText(
        "QKV.h5 --tokens N [options]",
        "write synthetic /q, /k and /v of any size",
        """\
Write normally distributed random numbers as /q, /k and /v, in bounded memory. With the same seed, longer inputs begin
with the tokens of shorter ones.""",
        """\
cqsa make qkv.h5 --tokens 1e5 --heads 4 --head-dim 64
cqsa make qkv.h5 --tokens 10k --dtype bfloat16 --layout bnhd --chunk-tokens 256 --compression gzip""",
    ),
    "info": CommandText(
        "FILE [--json]",
        "show what a file holds and how it would be read",
        """\
List the arrays of a file or a pattern, with their parts and external links, and whether each can be memory-mapped.
Others are read several times slower.""",
        """\
cqsa info qkv.h5
cqsa info 'part-*.h5'
cqsa info out.h5 --json""",
    ),
    "convert": CommandText(
        "[FILE] -o OUT.h5 [options]",
        "copy arrays to a file that attention reads fast",
        """\
Copy /q, /k and /v, or a single array, to a new file in which they are contiguous and the tokens of each head lie
together. Memory is bounded. After an interruption, repeat the command to go on.""",
        """\
cqsa convert qkv.zarr -o qkv.h5
cqsa convert --q q.npy --k k.npy --v v.npy -o qkv.h5 --dtype float16
cqsa convert 'channels-*.h5:/x.T' -o x.h5
cqsa convert model.safetensors:layers.0.q -o q.npy""",
    ),
    "demo": CommandText(
        "[options]",
        "denoise a real electrocardiogram by all-pairs attention",
        """\
Remove noise from two minutes of an electrocardiogram by comparing every short window with every other, in a few MiB
of memory. Check the result against float64, and draw cqsa_demo.png if Matplotlib is installed.""",
        """\
cqsa demo
cqsa demo --samples all
cqsa demo --samples 20k --memory 16MiB --directory /tmp""",
    ),
    "plot": CommandText(
        "FILE.json -o PICTURE",
        "draw the timeline of a run, or the memory and the mask of a plan",
        "Draw a timeline that attend or resume wrote with --trace, or a plan of cqsa plan --json. Needs Matplotlib.",
        """\
cqsa plot trace.json -o trace.png
cqsa plot plan.json -o plan.svg""",
        has_json=False,
    ),
    "doctor": CommandText(
        "[--check] [--quick] [--json]",
        "show what this machine offers, what is missing, and how to get it",
        """\
Show processor, memory, GPUs and optional packages, and what to do about those that are missing. Short computations
measure how fast the devices are; the first time they also compile the kernels.

With --check, every kernel family and dtype, a streamed file and a resumed job are computed on the GPU and on the CPU,
and compared with float64. The exit code is 1 if one fails. Attach the output to a bug report.""",
        """\
cqsa doctor
cqsa doctor --quick --json
cqsa doctor --check""",
    ),
    "tune": CommandText(
        "[QKV.h5] [options]",
        "try the best plans of attend, and keep the fastest for later runs",
        """\
Run attend with the same options several times, each time with another plan, and discard the results. The fastest plan
is used from then on for problems of the same shapes, types, mask, device and memory. It may round differently.""",
        """\
cqsa tune qkv.h5 --memory 4G --causal""",
    ),
    "completion": CommandText(
        "bash | zsh | fish",
        "print a script that lets a shell complete commands and options",
        "Print a script that lets the shell complete commands, options, their values and file names.",
        """\
eval "$(cqsa completion bash)"                              in ~/.bashrc
eval "$(cqsa completion zsh)"                               in ~/.zshrc, after compinit
cqsa completion fish > ~/.config/fish/completions/cqsa.fish""",
        has_json=False,
    ),
}


COMMANDS |= {
    name: CommandText(
        "[QKV.h5] -o OUT.h5 [options]",
        command.summary,
        f"""\
{command.summary.capitalize()}. Write {command.outputs}.

It is a job like those of "cqsa attend": status, resume, lane and verify work on its output.""",
        f"cqsa {name} {command.example}\ncqsa {name} {command.example} --plan",
    )
    for name, command in OPERATIONS.items()
}
