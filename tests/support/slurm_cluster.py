"""SLURM's own daemons on this machine, with one node and no accounts, for the tests of job arrays."""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

COMMANDS = ("slurmctld", "slurmd", "sbatch", "munged")
_CONF = """\
ClusterName=t
SlurmctldHost={host}(127.0.0.1)
CommunicationParameters=NoInAddrAny,NoCtldInAddrAny
AuthInfo=cred_expire=5
SlurmUser=root
SlurmctldPort={port}
SlurmdPort={next_port}
StateSaveLocation={place}/state
SlurmdSpoolDir={place}/spool
SlurmctldPidFile={place}/ctld.pid
SlurmdPidFile={place}/slurmd.pid
SlurmctldLogFile={place}/ctld.log
SlurmdLogFile={place}/slurmd.log
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
JobAcctGatherType=jobacct_gather/none
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU_Memory
SchedulerParameters=sched_interval=2,bf_interval=2,batch_sched_delay=0
MpiDefault=none
ReturnToService=2
KillWait=5
SlurmdTimeout=10
NodeName={host} NodeAddr=127.0.0.1 CPUs=2 RealMemory=8000 State=UNKNOWN
PartitionName=main Nodes={host} Default=YES MaxTime=INFINITE
"""


def missing() -> str:
    """Why SLURM cannot run here; "" if it can."""
    absent = [name for name in COMMANDS if shutil.which(name) is None]
    if absent:
        return f"SLURM is not installed: no {', '.join(absent)}"
    return "" if os.geteuid() == 0 else "its daemons need the rights of root"


class Slurm:
    """The running daemons."""

    def __init__(self, place: Path) -> None:
        self._place = place

    def start(self) -> None:
        """Start both daemons; jobs of an earlier start are kept."""
        for daemon in ("slurmctld", "slurmd"):
            subprocess.run([daemon], check=True)

    def kill(self, daemon: str) -> None:
        """Kill "ctld" or "slurmd" without warning."""
        os.kill(int((self._place / f"{daemon}.pid").read_text()), 9)

    def release(self, job: str) -> None:
        """Let ``job`` start again: SLURM holds what it could not launch because a daemon had died."""
        subprocess.run(["scontrol", "release", job], capture_output=True, check=False)

    def queue(self) -> str:
        """What is waiting or running."""
        return subprocess.run(["squeue", "-h", "-r"], capture_output=True, text=True, check=False).stdout


@contextmanager
def slurm(place: Path, port: int = 16817) -> Iterator[Slurm]:
    """Run SLURM in ``place``; its commands find it by the environment."""
    for name in ("state", "spool"):
        (place / name).mkdir()
    text = _CONF.format(place=place, host=socket.gethostname().split(".")[0], port=port, next_port=port + 1)
    (place / "slurm.conf").write_text(text)
    os.environ["SLURM_CONF"] = str(place / "slurm.conf")
    subprocess.run(["install", "-d", "-o", "munge", "-g", "munge", "/run/munge"], check=True)
    subprocess.run(["su", "-s", "/bin/sh", "munge", "-c", shutil.which("munged")], check=False, capture_output=True)
    daemons = Slurm(place)
    try:
        daemons.start()
        end = time.monotonic() + 60
        while "idle" not in subprocess.run(["sinfo", "-h"], capture_output=True, text=True, check=False).stdout:
            assert time.monotonic() < end, (place / "ctld.log").read_text()[-2000:]
            time.sleep(0.2)
        yield daemons
    finally:
        subprocess.run(["scancel", "--state=PENDING,RUNNING", "--user=root"], check=False)
        for daemon in ("slurmd", "ctld"):
            try:
                daemons.kill(daemon)
            except (OSError, ValueError):
                continue
        del os.environ["SLURM_CONF"]
