"""Only system/platforms uses what differs between operating systems, and its three modules offer the same names."""

import ast
import re
from pathlib import Path

import pytest

import cqsa_arrays

ROOT = Path(cqsa_arrays.__file__).parent
ROOM = ROOT / "system" / "platforms"
MODULES = {"fcntl", "msvcrt", "psutil", "pwd", "resource", "termios", "winreg"}
ATTRIBUTES = re.compile(
    r"os\.(fork|register_at_fork|kill\w*|wait\w*|sched_\w+|posix_\w+|pread\w*|pwrite\w*|sendfile|fsync|fdatasync|link"
    r"|rename|replace|get\w*[ug]id|sysconf|statvfs|uname|name|O_(PATH|DIRECT\w*|BINARY|NOFOLLOW|CLOEXEC))"
    r"|mmap\.(MAP|PROT)_\w+|signal\.(SIG(HUP|KILL|BUS|USR\d|PIPE|XCPU|ALRM|BREAK)|alarm|setitimer|pthread_\w+)"
    r"|time\.(clock_gettime\w*|CLOCK_\w+)|sys\.platform|ctypes\.(WinDLL|windll)"
)
# Paths of Linux, its shared libraries, and C functions that compiled code might call by name.
TEXTS = re.compile(r"/(proc|sys|dev)/.*|lib\w+\.so[.\d]*|(sem|sched|pthread)_\w+|pread|pwrite|usleep|clock_gettime")


def system_calls(source):
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names if alias.name in MODULES)
        elif isinstance(node, ast.ImportFrom) and not node.level:
            names = [f"{node.module}.{alias.name}" for alias in node.names]
            yield from (name for name in names if node.module in MODULES or ATTRIBUTES.fullmatch(name))
        elif isinstance(node, ast.Attribute) and ATTRIBUTES.fullmatch(ast.unparse(node)):
            yield ast.unparse(node)
        elif isinstance(node, ast.Constant) and isinstance(node.value, str) and TEXTS.fullmatch(node.value):
            yield node.value
        elif isinstance(node, ast.Call):
            call = ast.unparse(node)
            if call == "ctypes.CDLL(None)" or (call.startswith("os.open(") and "os.devnull" not in call):
                yield call


def sources_outside():
    paths = [path for path in ROOT.rglob("*.py") if path.parent != ROOM]
    return {path.relative_to(ROOT).as_posix(): path.read_text(encoding="utf-8") for path in paths}


@pytest.mark.parametrize(
    "source",
    ["import fcntl", "from os import pread", "os.fsync(3)", "os.open(path, 0)", "open('/proc/cpuinfo')",
     "e.call('sem_post')", "ctypes.CDLL(None)", "signal.SIGHUP"],
)  # fmt: skip
def test_calls_of_one_system_are_recognized(source):
    assert list(system_calls(source))


def test_no_other_code_makes_such_calls():
    calls = [f"{name}: {call}" for name, source in sources_outside().items() for call in system_calls(source)]
    assert calls == []


@pytest.mark.parametrize("module", ["linux", "posix", "windows"])
def test_each_system_offers_all_that_is_used(module):
    """By the source, so that every system checks the others, too."""
    users = [source for source in sources_outside().values() if "platforms import host" in source]
    used = {name for source in users for name in re.findall(r"(?<![\w.])host\.(\w+)", source)}
    offered = set()
    for node in ast.parse((ROOM / f"{module}.py").read_text(encoding="utf-8")).body:
        if isinstance(node, ast.ImportFrom):
            offered.update(alias.name for alias in node.names)
        elif isinstance(node, (ast.FunctionDef, ast.ClassDef)):
            offered.add(node.name)
        elif isinstance(node, ast.Assign):
            offered.add(node.targets[0].id)
        elif isinstance(node, ast.AnnAssign):
            offered.add(node.target.id)
    assert len(used) > 30
    assert used - offered == set()
