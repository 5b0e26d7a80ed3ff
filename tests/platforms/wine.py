"""Runs Python for Windows under Wine, with this checkout and its dependencies.

    python tests/platforms/wine.py -m gossip demo
    python tests/platforms/wine.py -m pytest -n 2        # the tests of `make test`

The first call installs Python for Windows in .venv/wine (1.5 GB). This needs x86-64 Linux, micromamba, and Debian's
wine, wine64 and binutils.
"""

import os
import platform
import shutil
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Sequence
from pathlib import Path

CHECKOUT = Path(__file__).resolve().parents[2]
PROGRAMS = ("wine", "wineserver", "micromamba", "objcopy", "ld")


def is_wine_available() -> bool:
    return platform.machine() == "x86_64" and sys.platform == "linux" and all(map(shutil.which, PROGRAMS))


class WindowsPython:
    """A Wine prefix with Python in C:\\Python, and the checkout as G:\\. Run `command` in `environment`."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.drive_c = folder / "drive_c"
        self.command = ["wine", r"C:\Python\python.exe"]
        self.environment = {
            "WINEPREFIX": str(folder),
            "WINEDEBUG": "-all",
            # Prefer the native ucrtbase, since Wine 8's version lacks functions that NumPy needs. The other components
            # are disabled so that Wine downloads nothing and creates no desktop menus.
            "WINEDLLOVERRIDES": "ucrtbase=n,b;mscoree,mshtml,winedbg.exe,winemenubuilder.exe=",
            "LC_ALL": "C.UTF-8",  # the encoding of file names on the Linux side
            # Some mirror setups set this timeout above 49 days, which Windows does not support.
            "HF_HUB_ETAG_TIMEOUT": "300",
            "KMP_AFFINITY": "disabled",  # with affinity on, PyTorch's OpenMP calls a function that Wine lacks
            "PYTHONPATH": "G:\\",
            "PYTHONDONTWRITEBYTECODE": "",
            "PYTHONPYCACHEPREFIX": r"C:\bytecode",
            "NUMBA_CACHE_DIR": r"C:\kernels",
        }

    def build(self, packages: Sequence[str]) -> None:
        """Create the prefix, and install Python, requirements.txt and `packages`. Raises CalledProcessError."""
        self.folder.mkdir(parents=True, exist_ok=True)
        self._run("wine", "winecfg", "-v", "win10")
        (self.folder / "dosdevices/g:").symlink_to(CHECKOUT)
        python = self.drive_c / "Python"
        with tempfile.TemporaryDirectory() as temporary:
            source = ("--platform=win-64", "--override-channels", "--channel=conda-forge")
            self._run("micromamba", "create", "-qy", "-r", temporary, "-p", python, *source, "python=3.14")
            self._install_prng_shim(Path(temporary))
        shutil.rmtree(python / "lib", ignore_errors=True)  # Wine ignores case, so this folder would shadow Lib
        # Wine 8 lacks CopyFile2, and a function that _wmi calls. The standard library works without either.
        (python / "DLLs/_wmi.pyd").unlink()
        (python / "Lib/site-packages/wine.pth").write_text("import _winapi; del _winapi.CopyFile2\n")
        wheels = ("--platform=win_amd64", "--python-version=3.14", "--only-binary=:all:", "--no-compile")
        # pip evaluates environment markers for Linux, so the Windows-only dependencies are listed explicitly.
        requirements = ("-r", CHECKOUT / "requirements.txt", "colorama", "tzdata", *packages)
        self._run(
            sys.executable, "-m", "pip", "install", "-q", *wheels, "-t", python / "Lib/site-packages", *requirements
        )

    def start(self) -> None:
        """Start Wine's background services, and keep them running until `stop`.

        Otherwise the first command would start them, and they would inherit its output pipe and keep it open.
        """
        self.stop()
        self._run("wineserver", "--persistent")
        self._run("wine", "wineboot")

    def stop(self) -> None:
        """End all processes of this prefix."""
        for option in ("--kill", "--wait"):
            subprocess.run(["wineserver", option], env=os.environ | self.environment, check=False)

    def _install_prng_shim(self, scratch: Path) -> None:
        """Wheels written in Rust import ProcessPrng, which Wine 8 lacks: link a DLL that forwards to RtlGenRandom."""
        library = self.drive_c / "windows/system32/bcryptprimitives.dll"
        if not library.exists():
            exports = scratch / "exports.def"
            filler = scratch / "filler.o"
            exports.write_text("EXPORTS\nProcessPrng = advapi32.SystemFunction036\n")
            self._run("objcopy", "-I", "binary", "-O", "pe-x86-64", "-B", "i386:x86-64", exports, filler)
            self._run("ld", "-m", "i386pep", "--shared", "--entry=0", "-o", library, exports, filler)

    def _run(self, *argv: str | Path) -> None:
        wine_variables = {name: value for name, value in self.environment.items() if not name.startswith("PYTHON")}
        subprocess.run(
            argv, env=os.environ | wine_variables, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, check=True
        )


def cached_windows_python() -> WindowsPython:
    """Return the installation in .venv/wine, with the test tools. Build it if it is missing."""
    python = WindowsPython(CHECKOUT / ".venv/wine")
    if not (python.folder / "complete").exists():
        if not is_wine_available():
            sys.exit(f"this needs x86-64 Linux with {', '.join(PROGRAMS)}")
        print(f"building Python for Windows in {python.folder} ...", file=sys.stderr)
        shutil.rmtree(python.folder, ignore_errors=True)
        extras = tomllib.loads((CHECKOUT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
        python.build([*extras["dev"], *extras["board"], *extras["onnx"], "matplotlib"])
        (python.folder / "complete").touch()
    return python


if __name__ == "__main__":
    python = cached_windows_python()
    sys.exit(subprocess.call([*python.command, *sys.argv[1:]], env=os.environ | python.environment))
