"""Checks the architecture's rules in the source code, such as what each folder may import.

The "core" is gossip/swarm/protocol. It must be deterministic and free of I/O, so that the same code can run in real
nodes and in the simulator.
"""

import ast
import functools
import re
import subprocess
import sys
from collections.abc import Iterable, Iterator
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PACKAGE = ROOT / "gossip"
FILES = sorted(path for path in PACKAGE.rglob("*.py") if "_datasets" not in path.parts)
PROTOCOL = sorted((PACKAGE / "swarm" / "protocol").rglob("*.py"))

# The layers of ARCHITECTURE.md's picture, lowest first, with the order of their components. A component is a folder or
# a module. It may import those of lower layers, and in its own layer those that are named beside it.
LAYERS: list[dict[str, str]] = [
    {"platforms": "", "errors": "platforms", "util": "errors platforms"},
    {
        "kernels": "",
        "swarm.protocol": "",
        "swarm.description": "swarm.protocol",
        "codec": "kernels swarm.protocol.interface",
        "rule": "codec kernels swarm.protocol.interface",
        "swarm.mixing": "codec kernels rule swarm.protocol.interface",
        "swarm.transfer": "codec kernels swarm.mixing swarm.protocol.interface",
        "swarm.identity": "swarm.protocol",
        "swarm.thanks": "swarm.identity swarm.protocol",
        "swarm.net": "swarm.description swarm.identity swarm.protocol",
        "swarm.engine": "swarm.net.ledger swarm.net.wire swarm.protocol",
    },
    {"node": ""},
    {  # the two kinds of trainer
        "data": "",
        "builtin.kernels": "",
        "builtin.backbones": "builtin.kernels data",
        "builtin.models": "builtin.backbones builtin.kernels",
        "builtin.privacy": "builtin.models data",
        "builtin.spec": "builtin.backbones builtin.models builtin.privacy data",
        "builtin.training": "builtin.kernels builtin.models builtin.spec data",
        "builtin.runs": "builtin.backbones builtin.models builtin.spec builtin.training data",
        "builtin.live": "builtin data",
        "loop": "",
        "arrays": "loop",
        "torch": "loop",
        "keras": "arrays loop torch",
    },
    {
        "ui": "",
        "sim": "ui",
        "deploy": "sim.conditions sim.costs ui",
        "apps.queue": "deploy",
        "apps.sweep": "",
        "apps.directory": "deploy ui",
        "apps.volunteer": "apps.directory ui",
        "apps.board": "apps.queue apps.volunteer",
    },
    {"api": "", "commands": "", "__main__": "commands", "__init__": "api"},
]
MAY_IMPORT = {
    name: ["__version__", name, *own.split(), *(lower for layer in LAYERS[:number] for lower in layer)]
    for number, layer in enumerate(LAYERS)
    for name, own in layer.items()
}
# `simulate` is exported beside `join`, and loaded on first use.
LAZY_EXPORTS = {
    "gossip/torch/__init__.py": "gossip.sim.torch_loops",
    "gossip/arrays/__init__.py": "gossip.sim.array_loops",
}
# Third-party packages that a component may import. A component that is not listed may import any dependency.
MAY_DEPEND_ON = {
    **dict.fromkeys(("errors", "swarm.protocol", "swarm.engine"), ()),
    "platforms": ("psutil", "jeepney", "wakepy"),
    **dict.fromkeys(("kernels", "builtin.kernels"), ("numpy", "numba", "llvmlite")),
    "swarm.mixing": ("numpy", "msgspec"),
}
FRAMEWORKS = {"torch", "keras", "tensorflow", "jax", "transformers", "lightning", "pandas", "PIL"}
# What a user's program does without.
NOT_FOR_PROGRAMS = ("builtin", "data", "sim", "deploy", "apps", "ui", "api")
TERMINAL_PACKAGES = {"click", "rich"}
# `data` is included because it shows a progress bar for downloads.
MAY_USE_THE_TERMINAL = {"__main__", "commands", "ui", "deploy", "data"}
IMPURE_MODULES = {"time", "threading", "socket", "os", "logging", "numpy", "asyncio", "datetime", "secrets", "uuid"}
TWO_ARRAY_MEMBERS = """
import threading, time, numpy, gossip.arrays, gossip.commands.programs.adapters

def train(swarm):
    with swarm:
        while not swarm.is_over:
            swarm.step(swarm.params + 0.01)
            time.sleep(0.005)

def join(ticket=None):
    return gossip.arrays.join(numpy.zeros(8, "float32"), ticket, steps=300, scaling="none", listen="127.0.0.1:0")

first = join()
second = threading.Thread(target=lambda: train(join(first.ticket)))
second.start()
train(first)
second.join()
"""


def component_name(path: Path) -> str:
    """Return the component that a file belongs to, as a key of MAY_IMPORT."""
    names = path.relative_to(PACKAGE).with_suffix("").parts
    return ".".join(names[:2]) if names[0] in ("apps", "builtin", "swarm") else names[0]


def relative_path(path: Path) -> str:
    return str(path.relative_to(ROOT))


@functools.cache
def parse_file(path: Path) -> ast.Module:
    return ast.parse(path.read_text(encoding="utf-8"))


@functools.cache
def ast_nodes(path: Path) -> list[ast.AST]:
    return list(ast.walk(parse_file(path)))


def imports(path: Path) -> Iterator[str]:
    """Yield every module that a file imports, including imports inside functions."""
    for node in ast_nodes(path):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{path}: imports are absolute here"
            module = node.module or ""
            is_folder = (ROOT / module.replace(".", "/")).is_dir()
            yield from (f"{module}.{alias.name}" if is_folder else module for alias in node.names)


def imported_packages(path: Path) -> set[str]:
    return {module.split(".")[0] for module in imports(path)}


def is_within(module: str, components: Iterable[str]) -> bool:
    return any(f"{module}.".startswith(f"gossip.{name}.") for name in components)


def modules_after(code: str, cwd: Path = ROOT) -> list[str]:
    """Return the modules that a new process has loaded once it has run `code`."""
    command = [sys.executable, "-c", f"{code}\nimport sys; print(*sys.modules)"]
    return subprocess.run(command, cwd=cwd, stdout=subprocess.PIPE, text=True, check=True).stdout.split()


def test_components_import_only_allowed_components() -> None:
    """A component can be understood without the layers above it. No lower layer imports an application."""
    assert {component_name(path) for path in FILES if any(imports(path))} == set(MAY_IMPORT)
    assert not [
        f"{relative_path(path)} imports {module}"
        for path in FILES
        for module in imports(path)
        if module.startswith("gossip.") and module != LAZY_EXPORTS.get(path.relative_to(ROOT).as_posix())
        if not is_within(module, MAY_IMPORT[component_name(path)])
    ]


def test_the_swarm_knows_no_trainer_no_data_and_no_framework() -> None:
    """It is imported whole in a new process, so that imports by a name in a string count too."""
    names = [".".join(path.relative_to(ROOT).with_suffix("").parts) for path in (PACKAGE / "swarm").rglob("*.py")]
    loaded = modules_after(f"for name in {names}: __import__(name.removesuffix('.__init__'))")
    assert "gossip.swarm.mixing.replica" in loaded
    assert not [name for name in loaded if is_within(name, (*NOT_FOR_PROGRAMS, "node", "loop")) or name in FRAMEWORKS]
    below_trainers = {name for layer in LAYERS[:3] for name in layer}
    assert not [
        path for path in FILES if component_name(path) in below_trainers and imported_packages(path) & FRAMEWORKS
    ]


@pytest.mark.slow
def test_live_member_with_a_users_loop_imports_no_built_in_trainer_and_no_tool(tmp_path: Path) -> None:
    """From joining to the final model, in a swarm of two, and with the ways in that `gossip run` adds to a program."""
    loaded = modules_after(TWO_ARRAY_MEMBERS, cwd=tmp_path)
    assert {"gossip.node.main_loop", "gossip.commands.programs.adapters"} <= set(loaded)
    assert not [name for name in loaded if is_within(name, NOT_FOR_PROGRAMS)]


def test_there_are_no_circular_imports() -> None:
    """Checks for import cycles between files, between components, and between folders without subfolders."""
    names = {f"gossip.{'.'.join(path.relative_to(PACKAGE).with_suffix('').parts)}": path for path in FILES}
    names |= {name.removesuffix(".__init__"): path for name, path in names.items()}
    files: dict[Path, set[Path]] = {}
    for path in FILES:
        if path.name != "__init__.py":  # __init__.py files only re-export names
            imported = [names.get(module) or names.get(module.rpartition(".")[0]) for module in imports(path)]
            files[path] = {other for other in imported if other and other.name != "__init__.py"}
    for group_key in (
        relative_path,
        component_name,
        lambda path: relative_path(path if any(path.parent.glob("*/__init__.py")) else path.parent),
    ):
        graph: dict[str, set[str]] = {}
        for path, others in files.items():
            graph.setdefault(group_key(path), set()).update(set(map(group_key, others)) - {group_key(path)})
        try:
            TopologicalSorter(graph).prepare()
        except CycleError as error:
            pytest.fail(" -> ".join(error.args[1]))


def test_lower_layers_import_only_allowed_third_party_packages() -> None:
    """For example, the core may use only the standard library, and the kernels only NumPy and Numba."""
    assert not [
        f"{relative_path(path)} imports {package}"
        for path in FILES
        if component_name(path) in MAY_DEPEND_ON
        for package in imported_packages(path)
        - {"gossip", *sys.stdlib_module_names, *MAY_DEPEND_ON[component_name(path)]}
    ]


def test_only_the_user_interface_uses_the_terminal() -> None:
    """Other components must emit events, and leave the printing to the user interface."""
    assert {
        component_name(path)
        for path in FILES
        for module in imports(path)
        if module.split(".")[0] in TERMINAL_PACKAGES and module != "rich.filesize"  # it only formats a number
    } <= MAY_USE_THE_TERMINAL


def test_the_core_is_pure() -> None:
    """The core must use no clock, global random state or I/O, so that the simulator can run it unchanged."""
    for path in PROTOCOL:
        assert not IMPURE_MODULES & imported_packages(path), path
        for node in ast_nodes(path):
            if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name) and node.value.id == "random":
                assert node.attr == "Random", f"{path}:{node.lineno}: random.{node.attr} has a hidden seed"
            if isinstance(node, ast.ImportFrom) and node.module == "random":
                assert [alias.name for alias in node.names] == ["Random"], f"{path}:{node.lineno}"
            if isinstance(node, ast.Call) and isinstance(node.func, ast.Name):
                assert node.func.id not in ("print", "open", "input", "hash", "id"), f"{path}:{node.lineno}"


def test_the_core_iterates_over_no_set() -> None:
    """A set of bytes has a different order in each process, so iterating over one would make runs irreproducible."""
    for path in PROTOCOL:
        sets = {
            target.id
            for node in ast_nodes(path)
            if isinstance(node, ast.Assign) and _is_set(node.value, set())
            for target in node.targets
            if isinstance(target, ast.Name)
        }
        for node in ast_nodes(path):
            loops = [node.iter] if isinstance(node, ast.For | ast.comprehension) else []
            if isinstance(node, ast.Call) and getattr(node.func, "id", "") in ("list", "tuple", "next", "iter"):
                loops += node.args[:1]
            for iterated in loops:
                assert not _is_set(iterated, sets), f"{path}:{iterated.lineno}: sort it first"


def _is_set(node: ast.expr, sets: set[str]) -> bool:
    if isinstance(node, ast.Call) and isinstance(node.func, ast.Name):
        return node.func.id in ("set", "frozenset")
    return isinstance(node, ast.Set | ast.SetComp) or (isinstance(node, ast.Name) and node.id in sets)


def test_the_core_and_the_simulator_never_wait() -> None:
    """The core and the simulator run in virtual time, so any call to sleep, wait or select in them is a bug."""
    assert not [
        f"{relative_path(path)}:{node.lineno}"
        for path in FILES
        if component_name(path) in ("swarm.protocol", "sim")
        for node in ast_nodes(path)
        if isinstance(node, ast.Call)
        and getattr(node.func, "attr", getattr(node.func, "id", "")) in ("sleep", "wait", "select")
    ]


def test_every_module_has_a_docstring() -> None:
    """Each module must state its purpose."""
    assert not [relative_path(path) for path in FILES if not ast.get_docstring(parse_file(path))]


def test_cores_and_memory_are_read_in_one_place() -> None:
    """platforms/limits.py accounts for container limits, which the machine's totals do not reflect."""
    assert not [
        f"{relative_path(path)} calls {call}"
        for path in FILES
        if path.name not in ("limits.py", "doctor.py")  # `gossip doctor` compares limits with totals
        for call in ("cpu_count", "sched_getaffinity", "virtual_memory", "Pool()")
        if call in path.read_text(encoding="utf-8")
    ]


def test_importing_the_core_loads_no_heavy_packages() -> None:
    """`import gossip` should take milliseconds, and importing Numba alone takes a second."""
    heavy = "[name for name in ('numpy', 'numba', 'zmq', 'torch') if name in sys.modules]"
    code = f"import sys, gossip, gossip.swarm.protocol.node, gossip.swarm.engine; print({heavy})"
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert result.stdout.strip() == "[]"


# Code for Linux hosts and clusters. The commands that use it are disabled on Windows.
LINUX_ONLY_PATHS = (
    "deploy/ssh/", "deploy/rented/", "deploy/queued_node.py", "deploy/systemd.py", "apps/queue/supervisor.py",
)  # fmt: skip
PLATFORM_SPECIFIC_MODULES = {
    "fcntl",
    "resource",
    "pwd",
    "grp",
    "termios",
    "tty",
    "pty",
    "syslog",
    "msvcrt",
    "winreg",
    "_winapi",
}
# APIs that are missing or behave differently on Windows. There, time.monotonic ticks every 16 ms: use
# time.perf_counter.
NOT_PORTABLE = re.compile(
    r"os\.(open|kill\w*|fork\w*|exec\w+|wait\w*|[gs]et(e?[ug]id|pg\w+|sid|priority|loadavg|_blocking)|sched_\w+|nice"
    r"|p(read|write)v?|sysconf|uname|f?chown|fchmod|statvfs|mkfifo|fdatasync|posix_\w+|O_(NONBLOCK|NOFOLLOW|DIRECTORY))"
    r"|signal\.(SIG(?!INT|TERM|_)\w+|alarm|pause|setitimer|pthread_\w+)|select\.e?poll"
    r"|socket\.(AF_UNIX|SO_REUSEPORT|TCP_INFO|MSG_DONTWAIT)|time\.(monotonic|thread_time|clock_\w+|tzset)"
    r"|(pass_fds|start_new_session|process_group|preexec_fn)=|\w*\.(terminate|send_signal)"
)


def non_portable_names(nodes: list[ast.AST]) -> list[str]:
    names = [f"{getattr(n.value, 'id', '')}.{n.attr}" for n in nodes if isinstance(n, ast.Attribute)]
    names += [f"{n.module}.{a.name}" for n in nodes if isinstance(n, ast.ImportFrom) for a in n.names]
    names += [f"{n.arg}=" for n in nodes if isinstance(n, ast.keyword)]
    return list(filter(NOT_PORTABLE.fullmatch, names))


def test_only_the_platform_layer_depends_on_the_system() -> None:
    example = ast.parse("from os import getuid; Popen(a, pass_fds=b).terminate(); signal.SIGHUP, signal.SIGINT")
    assert len(non_portable_names(list(ast.walk(example)))) == 4
    portable_files = [path for path in FILES if component_name(path) != "platforms"]
    assert not [
        f"{relative_path(path)} imports {name}"
        for path in portable_files
        for name in imported_packages(path) & PLATFORM_SPECIFIC_MODULES
    ]
    assert not [
        f"{relative_path(path)} uses {name}"
        for path in portable_files
        if not path.relative_to(PACKAGE).as_posix().startswith(LINUX_ONLY_PATHS)
        for name in non_portable_names(ast_nodes(path))
    ]


def test_architecture_page_names_only_files_that_exist() -> None:
    """A path there may be the end of a longer one, since a list of files names their folder once."""
    named = set(re.findall(r"`([\w/]+(?:\.py|/))`", (ROOT / "ARCHITECTURE.md").read_text(encoding="utf-8")))
    files = [path.as_posix() for folder in ("gossip", "tests", "analysis") for path in (ROOT / folder).rglob("*.py")]
    assert len(named) > 100
    assert not [name for name in named if not any(f"/{name}" in file for file in files)]
