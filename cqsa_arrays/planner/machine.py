"""What the planner knows of the computing machine."""

from __future__ import annotations

from dataclasses import dataclass, replace

from ..kernels.cpu.tiles import BLOCK_KEYS
from ..system.arithmetic import ceil_div

# On a CPU, chunk borders are multiples of this many tokens, so that chunks are whole query panels and key blocks of
# every kernel.
TILE_TOKENS = BLOCK_KEYS
# The same on a GPU, where chunks are whole row blocks and key tiles of every kernel.
DEVICE_TILE_TOKENS = 128


@dataclass(frozen=True, slots=True)
class Rates:
    """Rates of the machine, per second. Until there is a calibration, they are typical figures of one server core."""

    float32_flops_per_thread: float = 190e9
    float64_flops_per_thread: float = 90e9
    # The softmax of a pair takes as long as this many operations, whatever the length of its vectors.
    float32_softmax_flops: int = 52
    float64_softmax_flops: int = 60
    disk_read_bytes: float = 1.9e9
    disk_write_bytes: float = 1.2e9
    cached_bytes: float = 8e9
    # Inputs that are made from a smaller array, as patches are. This adds to the time of copying them.
    made_bytes: float = 16e9
    # States of a job: written, read back, checked and flushed to disk.
    saved_bytes: float = 0.7e9
    # Overhead of a run on the CPU, and of one call of its kernel.
    run_s: float = 1.8e-3
    step_s: float = 3e-4
    # States that a thread merges in calls of the kernel.
    merged_bytes: float = 3.2e9
    # Output that a thread finalizes, converts and writes to the page cache.
    finished_bytes: float = 0.9e9
    # One GPU of the Hopper generation, by element type of the inputs. ``gpu_rates`` estimates other kernels and models.
    device_flops: tuple[tuple[str, float], ...] = (
        ("float16", 500e12), ("bfloat16", 500e12), ("float32", 75e12), ("float64", 35e12),
    )  # fmt: skip
    # Shortest time of a (query, key) pair, however short its vectors are: its exponential takes this long.
    device_pair_s: float = 0.41e-12
    # Rows that fill the multiprocessors once. Parts of a step are multiples of it; it is a multiple of 32, because a
    # kernel rescales up to 32 rows together.
    device_wave_rows: int = 132 * 192
    # Overhead of each row of a launch: its query is loaded, its state is read and written.
    row_launch_s: float = 0.65e-9
    # Transfers between host and GPU.
    transfer_bytes: float = 50e9
    # The host's copies to and from page-locked memory.
    copied_bytes: float = 25e9
    # Patches that all reader threads together make for a GPU. One thread was measured at 2.5 GB/s.
    patch_bytes: float = 15e9
    # Time of Python and the driver, while the device computes: for a launch, and for copying a query tile in and out.
    launch_s: float = 1e-3
    tile_s: float = 2.5e-3

    def computing(self, share: float) -> Rates:
        """Return the rates of a machine that computes ``share`` times as fast; disks and copies stay as they are."""
        return replace(
            self,
            float32_flops_per_thread=self.float32_flops_per_thread * share,
            float64_flops_per_thread=self.float64_flops_per_thread * share,
            device_flops=tuple((dtype, rate * share) for dtype, rate in self.device_flops),
            device_pair_s=self.device_pair_s / share,
            row_launch_s=self.row_launch_s / share,
            run_s=self.run_s / share,
            step_s=self.step_s / share,
            merged_bytes=self.merged_bytes * share,
            finished_bytes=self.finished_bytes * share,
        )

    def flops_per_thread(self, dtype: str) -> float:
        """Return the rate of the arithmetic in ``dtype``."""
        return self.float32_flops_per_thread if dtype == "float32" else self.float64_flops_per_thread

    def cpu_s(self, dtype: str, flops_per_pair: int, threads: int) -> float:
        """Return the seconds that ``threads`` threads take for one (query, key) pair."""
        if dtype == "float32":
            return (flops_per_pair + self.float32_softmax_flops) / self.float32_flops_per_thread / threads
        return (flops_per_pair + self.float64_softmax_flops) / self.float64_flops_per_thread / threads

    def device_s(self, dtype: str, flops_per_pair: int) -> float:
        """Return the seconds that a GPU takes for one (query, key) pair."""
        return max(flops_per_pair / dict(self.device_flops)[dtype], self.device_pair_s)


@dataclass(frozen=True, slots=True)
class Machine:
    """The computing machine. ``gpu``: a GPU computes and the host supplies its data.

    ``cache_bytes`` is the size of the page cache; ``tile`` replaces the usual ``tile_tokens``. With
    ``lean_scratch`` the kernel gets the least memory that it works with; it is then slower for few rows. With
    ``whole_keys``, thread blocks never divide the keys, which saves the memory for their states but changes the bits.
    Otherwise they divide keys that are in place, and with ``divides_copied_keys`` also those that are uploaded.
    ``gpu_makes_patches`` is set only to estimate a chosen plan that has a box of cells, never to rank candidates.
    """

    threads: int
    cache_bytes: int
    rates: Rates
    gpu: bool = False
    tile: int | None = None
    lean_scratch: bool = False
    whole_keys: bool = False
    divides_copied_keys: bool = False
    gpu_makes_patches: bool = False

    @property
    def tile_tokens(self) -> int:
        """Chunk borders are multiples of this. A plan that is adopted from another machine sets ``tile``."""
        return self.tile or (DEVICE_TILE_TOKENS if self.gpu else TILE_TOKENS)

    def tiles(self, tokens: int) -> int:
        return ceil_div(tokens, self.tile_tokens)
