"""What this machine offers to the package, what is missing, and how to get it."""

from __future__ import annotations

import json
import math
import platform
import re
import time
from collections.abc import Iterator
from dataclasses import asdict, dataclass, replace
from importlib.metadata import PackageNotFoundError, requires, version
from typing import Any

import numpy as np

from ..calls import arguments
from ..calls.calibration import DISK_READ, DISK_WRITE, cache_folder, had_processors, remember, speed_key, speed_of
from ..calls.options import Options
from ..calls.prepare import prepared
from ..calls.request import Request, describe_arguments
from ..calls.run import compute
from ..engine import make_ready
from ..kernels.cpu.processor import processor_name, this_instruction_set
from ..planner import Rates
from ..system.cupy_internals import nvrtc_version
from ..system.devices import Gpu, gpus, usable_gpus
from ..system.disks import free_disk_bytes
from ..system.gpu_health import cupy_obstacle, driver_version, kernel_obstacle
from ..system.gpu_scope import gpu_scope
from ..system.limits import machine_bytes, processors, room_bytes
from ..system.units import format_bytes
from ..version import __version__
from .reading import disk_rates

# Extras for users; the others are for work on the package itself.
EXTRAS = {
    "plot": "pictures",
    "zarr": "Zarr stores",
    "images": "NIfTI, MRC and TIFF files",
    "dask": "Dask clusters",
    "ray": "Ray clusters",
}
# Instruction sets with fast kernels, and their names in the report.
_FAST = {"avx512": "AVX-512", "avx2": "AVX2", "neon": "Neon"}


@dataclass(frozen=True, slots=True)
class Finding:
    """What was found about a ``subject``, and what to do if that could be better.

    ``number`` is a size in bytes or a rate in operations per second, if the finding has one.
    """

    subject: str
    found: str
    remedy: str = ""
    number: float | None = None


@dataclass(frozen=True, slots=True)
class MachineReport:
    """All findings. ``print`` shows them as text."""

    findings: tuple[Finding, ...]

    def __str__(self) -> str:
        width = max((len(finding.subject) for finding in self.findings), default=0) + 2
        lines = []
        for finding in self.findings:
            lines.append(f"{finding.subject:<{width}}{finding.found}")
            if finding.remedy:
                lines.append(f"{'':<{width}}-> {finding.remedy}")
        return "\n".join(lines)

    def to_json(self) -> str:
        """Return the findings as JSON."""
        return json.dumps({"findings": [asdict(finding) for finding in self.findings]})


def examine(*, measure: bool = True) -> MachineReport:
    """Look at this machine. With ``measure``, short computations say how fast its devices are."""
    findings = [*_host(), *_devices(), *_packages()]
    if measure:
        findings += _rates()
    return MachineReport(tuple(findings))


def _host() -> Iterator[Finding]:
    vectors = this_instruction_set()
    slow = "" if vectors in _FAST else "Kernels are several times slower without AVX2."
    cores = processors()
    title = f"{processor_name()}, {_FAST.get(vectors, 'without AVX2')}"
    yield Finding("package", f"cqsa_arrays {__version__}, Python {platform.python_version()}, {platform.platform()}")
    yield Finding("processor", f"{title}, {cores} cores for this process", slow)
    room = room_bytes()
    free = "" if room is None else f", {format_bytes(room)} of it free"
    memory = machine_bytes()
    disk = free_disk_bytes(".")
    yield Finding("memory", f"{format_bytes(memory)} for this process{free}", number=memory)
    space = "unknown free space" if disk is None else f"{format_bytes(disk)} free"
    yield Finding("disk", f"{space} in this folder", number=disk)


def _devices() -> Iterator[Finding]:
    obstacle = cupy_obstacle()
    if obstacle is not None:
        yield Finding("GPU", f"none: {obstacle.cause}", obstacle.remedy)
        return
    import cupy

    compiler = f", NVRTC {nvrtc_version()}" if usable_gpus() else ""
    yield Finding("CUDA", f"CuPy {cupy.__version__}{compiler}, driver {driver_version()}")
    for gpu in gpus():
        capability = ".".join(map(str, gpu.capability))
        obstacle = kernel_obstacle(gpu.capability)
        remedy = "" if obstacle is None else f"It cannot be used: {obstacle.cause}. {obstacle.remedy}"
        yield Finding(
            gpu.name, f"{gpu.model}, {format_bytes(gpu.total_bytes)}, compute capability {capability}", remedy
        )


def _packages() -> Iterator[Finding]:
    """The optional packages by extra, as the metadata of this package lists them."""
    try:
        requirements = requires("cqsa_arrays") or ()
    except PackageNotFoundError:
        yield Finding("installation", "a folder of sources that is not installed", "pip install . in that folder")
        return
    listed = set()
    for extra, purpose in EXTRAS.items():
        for line in requirements:
            name = re.split(r"[^\w.-]", line)[0]
            if f'extra == "{extra}"' not in line or name in listed:
                continue
            listed.add(name)
            try:
                yield Finding(name, f"{version(name)}, for {purpose}")
            except PackageNotFoundError:
                yield Finding(name, f"not installed, for {purpose}", f"pip install {name}")


def _rates() -> Iterator[Finding]:
    """Measure and store the rates of the devices and the disk. Later plans correct their expected times by them."""
    # Each measured rate over the rate that plans assume.
    host_shares: dict[str, float] = {}
    gpu_shares: dict[str, float] = {}
    is_busy = False
    for gpu in (None, *usable_gpus()):
        device = "cpu" if gpu is None else gpu.name
        dtypes = ("float32", "float64") if gpu is None else arguments.FLOATS
        shares = host_shares if gpu is None else gpu_shares
        for dtype in dtypes:
            rate, speed_key, share = _rate(gpu, dtype)
            if speed_key is None:
                is_busy = True
            else:
                shares[speed_key] = share
            text = f"{rate / 1e9:,.0f} GFLOP/s, {share:.0%} of what plans assume"
            yield Finding(f"{device}, {dtype}", text, number=rate)
    disk = disk_rates(".")
    if disk is not None:
        read_rate, write_rate = disk
        host_shares[DISK_READ] = read_rate / Rates().disk_read_bytes
        host_shares[DISK_WRITE] = write_rate / Rates().disk_write_bytes
        text = f"reads {format_bytes(int(read_rate))}/s and writes {format_bytes(int(write_rate))}/s in this folder"
        yield Finding("disk speed", text)
    yield _store(host_shares, gpu_shares, is_busy=is_busy)


def _store(host_shares: dict[str, float], gpu_shares: dict[str, float], *, is_busy: bool) -> Finding:
    """Store the measured speeds, and say whether that was done. Those of a busy host would spoil later estimates."""
    shares = gpu_shares if is_busy else host_shares | gpu_shares
    if shares and not remember(shares):
        return Finding("rates", f"not kept, because {cache_folder()} cannot be written")
    if not is_busy:
        return Finding("rates", "kept: plans show the times that follow from them")
    outcome = "kept only for the GPUs" if gpu_shares else "not kept: nothing was stored"
    remedy = "Run cqsa doctor again when the machine is idle."
    return Finding("rates", f"{outcome}, because other programs kept the processor busy", remedy)


def _rate(gpu: Gpu | None, dtype: str) -> tuple[float, str | None, float]:
    """Time attention with 8 heads a few times, and take the fastest run.

    Return its operations per second, its ``speed_key``, and its speed as a share of what plans assume. The key is None
    if every run had to share the processor with other programs.
    """
    import ml_dtypes  # noqa: F401 - registers the name "bfloat16" with NumPy

    # More cores get more tokens. In a run of milliseconds, threads would be idle even on an idle machine.
    tokens = 2048 * max(1, math.isqrt(processors() // 2)) if gpu is None else 1 << 16
    device = "cpu" if gpu is None else gpu.name
    array: Any = np.random.default_rng(0).standard_normal((8, tokens, 64), "f4").astype(dtype)
    if gpu is not None:
        import cupy

        with gpu_scope(gpu.index):
            array = cupy.asarray(array)
    arguments = describe_arguments(q=array, k=array, v=array)
    with prepared(Request(arguments=arguments, device=device, options=Options(progress=False))) as job:
        make_ready(job.plan)  # compiling must not count as the CPU time of a run
        reports = []
        undisturbed = []
        for _ in range(4 if gpu else 10):
            run = replace(job, began_cpu_s=time.process_time())
            _, report = compute(run)
            reports.append(report)
            if gpu is not None or had_processors(job.plan, report, run.cpu_s):
                undisturbed.append(report)
        best = min(undisturbed or reports, key=lambda report: report.elapsed_s)
        key = speed_key(job.plan.problem, job.plan.chosen, gpu) if undisturbed else None
        return best.rate, key, speed_of(job.plan, gpu, best)
