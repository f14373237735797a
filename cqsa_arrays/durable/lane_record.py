"""The content of a checkpoint: the position of a lane, its saved states, and the committed parts of journals."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from typing import Any

from ..engine.schedule import BEGIN, Position
from ..engine.statefile import Version, Versions
from .claims import ProcessInfo
from .folder import ATTEMPT
from .journal import Extent
from .record_file import Fields

# A checkpoint keeps the times of the last RECENT commits, from which the current rate is computed.
RECENT = 16


@dataclass(frozen=True, slots=True)
class Moment:
    """A commit: its time (``time.time()``), and the visible pairs and seconds of computation done until then."""

    at: float
    pairs: int
    computed_s: float


@dataclass(frozen=True, slots=True)
class LaneRecord:
    """The progress of a lane of job ``key``. ``versions`` locate the states of ``attempt``, made by process ``by``."""

    key: str
    lane: int
    attempt: str = ""
    by: ProcessInfo | None = None
    position: Position = BEGIN
    moments: tuple[Moment, ...] = ()
    versions: Versions = field(default_factory=dict)
    journals: tuple[Extent, ...] = ()

    @property
    def pairs(self) -> int:
        """The number of visible (query, key) pairs done."""
        return self.moments[-1].pairs if self.moments else 0

    @property
    def computed_s(self) -> float:
        """Seconds of computation by all runs of this lane until the last commit."""
        return self.moments[-1].computed_s if self.moments else 0.0

    def to_dict(self) -> dict[str, Any]:
        """The fields as ``write_record`` takes them."""
        p = self.position
        return {
            "key": self.key,
            "lane": self.lane,
            "attempt": self.attempt,
            "by": None if self.by is None else asdict(self.by),
            "position": [[p.group, p.task, p.step, p.rows]],
            "moments": [[m.at, m.pairs, m.computed_s] for m in self.moments],
            "states": [
                [group, start, v.slot, v.size_bytes, v.rows, v.checksum]
                for (group, start), v in sorted(self.versions.items())
            ],
            "journals": {one.attempt: [one.size_bytes, one.checksum] for one in self.journals},
        }


def parse_lane_record(fields: Fields, key: str, lane: int) -> LaneRecord:
    """Read the checkpoint of a lane of the job ``key``. Raises StorageError if it is invalid."""
    fields.text("key", key)
    fields.whole("lane", lane, lane)
    if len(positions := fields.rows("position", 4)) != 1:
        raise fields.wrong("position")
    versions: dict[tuple[int, int], Version] = {}
    for group, start, slot, size_bytes, rows, checksum in fields.rows("states", 6):
        if slot > 1 or checksum >= 1 << 32:
            raise fields.wrong("states")
        versions[group, start] = Version(slot, size_bytes, rows, checksum)
    moments = []
    for at, pairs, seconds in fields.rows("moments", 3, (int, float)):
        if type(pairs) is not int:
            raise fields.wrong("moments")
        moments.append(Moment(float(at), pairs, float(seconds)))
    return LaneRecord(
        key, lane, fields.text("attempt", ATTEMPT), ProcessInfo.parse(fields.within("by")), Position(*positions[0]),
        tuple(moments), versions, _parse_journals(fields),
    )  # fmt: skip


def _parse_journals(fields: Fields) -> tuple[Extent, ...]:
    listed: Mapping[str, Any] = fields.mapping("journals")
    names = Fields({"names": list(listed.values())}, fields.path).rows("names", 2)
    for name in listed:
        Fields({"journals": name}, fields.path).text("journals", ATTEMPT)
    return tuple(Extent(name, size, checksum) for name, (size, checksum) in zip(listed, names, strict=True))
